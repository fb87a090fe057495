"""The shop works, and its guide quotes its source.

`test_the_shop` in test_manual.py follows the guide, which also runs the shop's other tests.
"""

from __future__ import annotations

import re

from raftlog_cli.commands.docs import read_page
from shop.test_shop import (  # noqa: F401
    client,
    cluster,
    raftlog_cluster_options,
    test_an_order_gets_a_bill_and_an_invoice,
)

from tests.manual_pages import ROOT, blocks

SHOP = ROOT / "scripts/shop"


def test_the_guide_quotes_the_shop() -> None:
    guide = read_page("application")
    quotes = [text for language, text in blocks(guide) if language == "python"]
    assert quotes
    for quote in quotes:
        heading, _, code = quote.partition("\n")
        source = (SHOP / heading.removeprefix("# shop/")).read_text(encoding="utf-8")
        assert code in source


def test_the_shop_imports_only_public_modules() -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in SHOP.glob("*.py"))
    imported = re.findall(r"(?m)^(?:from|import) (raftlog\S*)", source)
    assert set(imported) == {"raftlog"}
