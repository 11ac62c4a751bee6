#!/bin/sh
# A RUSTC_WRAPPER that adds AddressSanitizer to the crates that touch the memory of tensors.
case " $* " in
*" --crate-name firefly_reduce "* | *" --crate-name ffreduce "*)
    # The runtime is that of the C++ compiler, which run.sh preloads.
    RUSTC_BOOTSTRAP=1 exec "$@" -Zsanitizer=address -Zexternal-clangrt -Cforce-frame-pointers=yes ;;
esac
exec "$@"
