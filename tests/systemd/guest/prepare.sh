# Data preparation with ordinary tools: many small files, renames and deletions, and no sync. A restart begins again.
set -euo pipefail
rm -rf samples shards
mkdir shards
for shard in 1 2 3 4 5; do
    mkdir samples
    seq "$shard" 5 200000 | split --lines 2500 - samples/
    [ ! -e /records/slow-steps ] || sleep 4
    tar --create --sort=name --file shards/partial samples
    mv shards/partial "shards/$shard.tar"
    rm -r samples
done
for shard in shards/*.tar; do tar --extract --to-stdout --file "$shard"; done | sha256sum > result-0
