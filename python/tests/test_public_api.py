"""The reference page of the Python API is current."""

import os
from pathlib import Path

import public_api

ROOT = Path(__file__).resolve().parents[2]


def test_reference_page_is_current():
    page, expected = ROOT / "docs" / public_api.PAGE, public_api.reference_page(ROOT)
    if os.environ.get("FIREFLY_WRITE_DOCS"):
        page.write_text(expected, encoding="utf-8")
    assert page.read_text(encoding="utf-8") == expected, "run this test with FIREFLY_WRITE_DOCS=1"
