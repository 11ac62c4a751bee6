"""The package's loggers, whose messages are visible without any logging configuration."""

import logging
import sys

__all__ = ["get_logger"]


class _DefaultHandler(logging.Handler):
    """Writes to standard error, unless a handler of the application shows the record on the console."""

    def emit(self, record: logging.LogRecord) -> None:
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger:
            if any(getattr(each, "stream", self) in (sys.stderr, sys.stdout) for each in logger.handlers):
                return
            logger = logger.parent if logger.propagate else None
        try:
            # One write, so that the lines of several ranks do not interleave.
            sys.stderr.write(f"{self.format(record)}\n")
            sys.stderr.flush()
        except (OSError, ValueError):
            self.handleError(record)


def get_logger(name: str) -> logging.Logger:
    """Returns `firefly` or one of its children."""
    package = logging.getLogger("firefly")
    if not any(isinstance(each, _DefaultHandler) for each in package.handlers):
        handler = _DefaultHandler()
        handler.setFormatter(logging.Formatter("%(name)s: %(message)s"))
        package.addHandler(handler)
        if package.level == logging.NOTSET:
            package.setLevel(logging.INFO)
    return logging.getLogger(name)
