#!/bin/sh
# The C++ compiler with AddressSanitizer, for python/setup.py.
exec g++ "$@" -fsanitize=address -fno-omit-frame-pointer -g1
