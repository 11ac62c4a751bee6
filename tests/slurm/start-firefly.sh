# Firefly's scheduler and agents, with Slurm's commands as links. Sourced by hosts.sh with the path of `ff`.

mount -t tmpfs -o mode=755 none /usr/local/bin
for name in ff sbatch srun salloc squeue scancel sinfo sacct sstat scontrol sacctmgr sshare; do ln -s "$1" "/usr/local/bin/$name"; done

ff init /etc/firefly --data data 192.0.2.10=manager,meta,storage,scheduler 192.0.2.1=agent 192.0.2.2=agent >init.log
mkdir node1 node2
ff serve --config /etc/firefly/192.0.2.10.toml 2>login.log &
for n in 1 2; do
    # Slurm's nodes offer all of their memory.
    printf '[agent.limits]\nreserved_memory = "0"\n' >>"/etc/firefly/192.0.2.$n.toml"
    (cd "node$n" && on_node "$n" ff serve --config "/etc/firefly/192.0.2.$n.toml" 2>"../agent-$n.log") &
done
