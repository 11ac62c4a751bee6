/* An MPI program that prints the step's layout. Its argument makes the last rank misbehave. */
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

int main(int argc, char **argv) {
    const char *fault = argc > 1 ? argv[1] : "";
    int rank, size, local_size, sum;
    MPI_Comm node;

    if (!strcmp(fault, "skip") && atoi(getenv("SLURM_PROCID")) + 1 == atoi(getenv("SLURM_NTASKS")))
        return 0;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    MPI_Comm_split_type(MPI_COMM_WORLD, MPI_COMM_TYPE_SHARED, 0, MPI_INFO_NULL, &node);
    MPI_Comm_size(node, &local_size);
    MPI_Allreduce(&rank, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    if (*fault) {
        MPI_Barrier(MPI_COMM_WORLD);
        if (rank == size - 1 && !strcmp(fault, "abort"))
            MPI_Abort(MPI_COMM_WORLD, 7);
        if (rank == size - 1 && !strcmp(fault, "exit"))
            _exit(0);
        puts("waiting");
        fflush(stdout);
        pause();
    }
    printf("rank %d of %d, %d on its node, sum %d\n", rank, size, local_size, sum);
    return MPI_Finalize();
}
