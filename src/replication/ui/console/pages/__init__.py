"""The pages of the console. Each module has a function `routes` that returns the routes of its pages."""
