# A job with a wrong path: buggy.sh RECORD-FILE. The mount's ENOENT is no evidence of a node failure.
set -e
[ ! -e /records/slow-steps ] || sleep 5
python3 -c 'import socket, time; print("crashed 0 0", socket.gethostname(), time.monotonic())' >> "$1"
cat no-such-data-set || exit 42
