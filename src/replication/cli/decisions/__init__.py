"""The commands for proposals: `propose`, `vote`, `show`, `proposal`, `console` and `service execute`."""
