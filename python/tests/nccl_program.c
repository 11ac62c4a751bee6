/* One rank of a program that knows only nccl.h: nccl_program RANK RANKS SCENARIO. It prints one line. */
#include <math.h>
#include <nccl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#define BLOCK 700000
#define CHECK(call) do { int code = (call); if (code) { printf("%s: %d\n", #call, code); exit(1); } } while (0)

static int rank, ranks;
static ncclComm_t comm;
static cudaStream_t streams[2];
static float *whole, *block, *host;

static void collectives(void) {
    CHECK(ncclAllReduce(whole, whole, ranks * BLOCK, ncclFloat, ncclSum, comm, streams[0]));
    /* NCCL orders the calls of a communicator, also between streams. */
    CHECK(ncclBcast(whole, 10, ncclFloat, 0, comm, streams[1]));
    CHECK(ncclReduceScatter(whole, block, BLOCK, ncclFloat, ncclAvg, comm, streams[0]));
    /* Only two ranks have a batch. */
    if (rank < 2) CHECK(ncclGroupStart());
    if (rank == 0) CHECK(ncclSend(block, 10, ncclFloat, 1, comm, streams[1]));
    CHECK(ncclAllGather(block, whole, BLOCK, ncclFloat, comm, streams[1]));
    if (rank == 1) CHECK(ncclRecv(whole + ranks * BLOCK, 10, ncclFloat, 0, comm, streams[1]));
    if (rank < 2) CHECK(ncclGroupEnd());
    CHECK(cudaStreamSynchronize(streams[1]));
    /* A call whose time is only estimated must not run. */
    ncclSimInfo_t info = NCCL_SIM_INFO_INITIALIZER;
    CHECK(ncclGroupStart());
    CHECK(ncclAllReduce(whole, whole, ranks * BLOCK, ncclFloat, ncclSum, comm, streams[1]));
    CHECK(ncclGroupSimulateEnd(&info));
    CHECK(cudaMemcpyAsync(host, whole, ranks * BLOCK * sizeof(float), cudaMemcpyDeviceToHost, streams[1]));
    int wrong = 0;
    for (int i = 0; i < ranks * BLOCK; i++) wrong += host[i] != i % 251 * ranks * (ranks + 1) / 2;
    /* NCCL's maximum ignores a NaN. */
    const float own = rank == 1 ? NAN : rank;
    CHECK(cudaMemcpyAsync(whole, &own, sizeof own, cudaMemcpyHostToDevice, streams[1]));
    CHECK(ncclAllReduce(whole, whole, ranks * BLOCK, ncclFloat, ncclMax, comm, streams[1]));
    CHECK(cudaMemcpyAsync(host, whole, sizeof own, cudaMemcpyDeviceToHost, streams[1]));
    printf("%d wrong\n", wrong + isnan(host[0]));
}

static void death(const char *scenario) {
    if (rank == 1) usleep(300000), raise(SIGKILL);
    ncclResult_t error = ncclAllReduce(whole, whole, ranks * BLOCK, ncclFloat, ncclSum, comm, streams[0]);
    const int enqueued = !error;
    if (!strcmp(scenario, "death") && enqueued) {
        CHECK(cudaStreamSynchronize(streams[0]));
        puts("the stream continued");
        exit(0);
    }
    if (!strcmp(scenario, "death-destroyed") && enqueued) error = ncclCommDestroy(comm);
    else while (!error) CHECK(ncclCommGetAsyncError(comm, &error));
    usleep(100000);
    const int ran_on = enqueued && cudaStreamQuery(streams[0]) == cudaSuccess;
    CHECK(ncclCommAbort(comm));
    CHECK(cudaStreamSynchronize(streams[0]));
    printf("error %d%s: %s\n", error, ran_on ? " after the stream went on" : "", ncclGetLastError(NULL));
}

/* Rank 0 passes the ID in a file. */
static ncclUniqueId shared_id(void) {
    ncclUniqueId id;
    FILE *file;
    CHECK(chdir(getenv("FIREFLY_CUDA_STANDIN")));
    if (rank == 0) {
        CHECK(ncclGetUniqueId(&id));
        file = fopen("id.part", "w");
        CHECK(fwrite(&id, sizeof id, 1, file) != 1 || fclose(file) || rename("id.part", "id"));
    }
    while (!(file = fopen("id", "r"))) usleep(1000);
    CHECK(fread(&id, sizeof id, 1, file) != 1 || fclose(file));
    return id;
}

int main(int count, char **arguments) {
    if (count != 4) return 2;
    rank = atoi(arguments[1]), ranks = atoi(arguments[2]);
    const size_t bytes = (ranks * BLOCK + 10) * sizeof(float);
    CHECK(cudaSetDevice(rank));
    for (int i = 0; i < 2; i++) CHECK(cudaStreamCreateWithFlags(&streams[i], cudaStreamNonBlocking));
    CHECK(cudaMalloc((void **)&whole, bytes));
    CHECK(cudaMalloc((void **)&block, bytes));
    host = malloc(bytes);
    for (int i = 0; i < ranks * BLOCK; i++) host[i] = i % 251 * (rank + 1);
    CHECK(cudaMemcpyAsync(whole, host, bytes, cudaMemcpyHostToDevice, streams[0]));
    CHECK(ncclCommInitRank(&comm, ranks, shared_id(), rank));
    CHECK(ncclAllReduce(whole, block, 1, ncclFloat, ncclSum, comm, streams[0]));
    if (!strncmp(arguments[3], "death", 5)) return death(arguments[3]), 0;
    if (!strcmp(arguments[3], "stall")) return sleep(3), 0;
    collectives();
    /* Many programs exit without this. */
    if (rank == 0) CHECK(ncclCommDestroy(comm));
    return 0;
}
