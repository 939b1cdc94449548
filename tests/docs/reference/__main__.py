"""Write the reference pages, or with `--check`, fail if one of them is stale."""

from __future__ import annotations

import argparse
import sys

from tests.docs.reference.pages import render_all, stale_pages

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--check", action="store_true", help="compare the pages with the code, and write nothing")
is_check = parser.parse_args().check
pages = render_all()
stale = stale_pages(pages)
if is_check and stale:
    sys.exit(f"Stale reference pages: {', '.join(path.name for path in stale)}. Run `make generate`.")
for path in stale:
    path.write_text(pages[path], encoding="utf-8")
