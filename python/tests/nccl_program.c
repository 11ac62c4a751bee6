/* One rank of a program that knows only nccl.h: nccl_program RANK RANKS SCENARIO. It prints one line. */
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
    CHECK(ncclBroadcast(whole, whole, 10, ncclFloat, 0, comm, streams[1]));
    CHECK(ncclReduceScatter(whole, block, BLOCK, ncclFloat, ncclMax, comm, streams[0]));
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
    printf("%d wrong\n", wrong);
}

static void death(int polls) {
    ncclResult_t error = ncclSuccess;
    if (rank == 1) usleep(300000), raise(SIGKILL);
    error = ncclAllReduce(whole, whole, ranks * BLOCK, ncclFloat, ncclSum, comm, streams[0]);
    const int enqueued = !error;
    if (!polls) CHECK(cudaStreamSynchronize(streams[0]));
    while (!error) CHECK(ncclCommGetAsyncError(comm, &error));
    usleep(100000);
    const int ran_on = polls && enqueued && cudaStreamQuery(streams[0]) == cudaSuccess;
    CHECK(ncclCommAbort(comm));
    CHECK(cudaStreamSynchronize(streams[0]));
    printf("error %d%s: %s\n", error, ran_on ? " after the stream went on" : "", ncclGetLastError(NULL));
}

int main(int count, char **arguments) {
    if (count != 4) return 2;
    rank = atoi(arguments[1]), ranks = atoi(arguments[2]);
    const size_t bytes = (ranks * BLOCK + 10) * sizeof(float);
    ncclUniqueId id = {"program"};
    CHECK(cudaSetDevice(rank));
    for (int i = 0; i < 2; i++) CHECK(cudaStreamCreateWithFlags(&streams[i], cudaStreamNonBlocking));
    CHECK(cudaMalloc((void **)&whole, bytes));
    CHECK(cudaMalloc((void **)&block, bytes));
    host = malloc(bytes);
    for (int i = 0; i < ranks * BLOCK; i++) host[i] = i % 251 * (rank + 1);
    CHECK(cudaMemcpyAsync(whole, host, bytes, cudaMemcpyHostToDevice, streams[0]));
    CHECK(ncclCommInitRank(&comm, ranks, id, rank));
    CHECK(ncclAllReduce(whole, block, 1, ncclFloat, ncclSum, comm, streams[0]));
    if (!strncmp(arguments[3], "death", 5)) return death(!strcmp(arguments[3], "death-polled")), 0;
    if (!strcmp(arguments[3], "stall")) return sleep(3), 0;
    collectives();
    /* Many programs exit without this. */
    if (rank == 0) CHECK(ncclCommDestroy(comm));
    return 0;
}
