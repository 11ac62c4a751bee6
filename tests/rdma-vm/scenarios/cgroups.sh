#: about job limits with cgroup v2, which the host may lack
#: topology veth
#: needs agent
#: limit 60
mount -t cgroup2 cgroups /sys/fs/cgroup
if ! agent-tests --test-threads=1 --show-output "${TEST_FILTER:-cgroup::}" >cgroups.log 2>&1; then
    cat cgroups.log
    exit 1
fi
cat cgroups.log
# Where cgroups cannot be used, these tests pass and say so.
! grep "nothing to see here" cgroups.log
