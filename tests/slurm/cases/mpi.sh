# Open MPI programs under `srun --mpi=pmix` and `mpirun`.

#### mpi-step
build_mpi_program
batch -N2 -n4 <<<'srun --mpi=pmix ./program | sort; srun --mpi=pmix -N2 -n3 ./program | sort'

#### mpi-without-a-script
build_mpi_program
timeout 60 srun --mpi=pmix -l -N2 -n4 ./program | sort

#### mpi-type-variable
build_mpi_program
SLURM_MPI_TYPE=pmix batch -N2 <<<'srun ./program | sort'

#### mpi-data-on-demand
build_mpi_program
OMPI_MCA_pmix_base_async_modex=1 OMPI_MCA_pmix_base_collect_data=0 batch -N2 -n4 <<<'srun --mpi=pmix ./program | sort'

#### mpi-program-without-mpi
batch -N2 <<<'srun --mpi=pmix sh -c "sleep \$SLURM_PROCID; echo \$PMIX_RANK"'

#### mpi-abort
build_mpi_program
batch -N2 -n4 <<<'timeout 40 srun --mpi=pmix ./program abort >&2; echo "exit $?"'

#### mpi-early-exit
build_mpi_program
batch -N2 -n4 <<<'timeout 40 srun --mpi=pmix ./program exit >&2; echo "exit $?"'

#### mpi-types
srun --mpi=list 2>&1 | grep -owE 'none|pmix|pmi2' | sort -u

#### mpi-unknown-type
verdict srun --mpi=unknown true

#### mpi-mpirun
build_mpi_program
batch -N2 -n4 <<<'mpirun --allow-run-as-root --bind-to none ./program | sort'
