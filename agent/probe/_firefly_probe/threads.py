"""The interpreter's own thread functions, as they were before the program could replace them."""

from __future__ import annotations

import _thread
import sys
from typing import Any

_originals: dict[str, Any] = getattr(sys.modules[__package__], "original_threads", vars(_thread))
get_ident, start_new_thread = _originals["get_ident"], _originals["start_new_thread"]
Lock, RLock = _originals["allocate_lock"], _originals["RLock"]
MAIN_THREAD = _originals.get("main")
