#: about a user quota on the servers' disk (most host kernels lack quota support)
#: topology many
#: needs system ff
#: limit 240
system-tests --ignored --test-threads=1 --show-output "${TEST_FILTER:-quota::}"
