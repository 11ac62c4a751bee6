/* Random programs that know only nccl.h: nccl_random_programs RANKS FIRST_SEED END_SEED ROUTED. It forks the ranks.
 *
 * Each program creates communicators, compares its collectives with a model, and ends the communicators in one of the
 * ways that NCCL allows. A communicator that cannot be routed must never make the host wait for a peer or a stream. So
 * its calls are also made on a held stream, before a peer's, and for a peer that never comes. A hang ends in SIGALRM. */
#include <nccl.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#define MAX_RANKS 4
#define MAX_BLOCK 600
#define REQUIRE(condition) \
    do { if (!(condition)) printf("seed %d, rank %d: not %s\n", seed, rank, #condition), exit(1); } while (0)
#define CHECK(call) REQUIRE((call) == 0)

__attribute__((weak)) void standinHold(cudaStream_t), standinRelease(void);

static struct { pthread_barrier_t barrier; ncclUniqueId id; } *shared;
static int rank, ranks, seed, routed;
static unsigned state;
static cudaStream_t streams[3];
/* Device memory is host memory on the stand-in. */
static int *tensor, *message, model[MAX_RANKS][MAX_RANKS * MAX_BLOCK];

/* All ranks draw the same numbers. */
static int pick(int choices) { return rand_r(&state) % choices; }
static void barrier(void) { pthread_barrier_wait(&shared->barrier); }

static void await(ncclComm_t comm, ncclResult_t result) {
    while (result == ncclInProgress) {
        usleep(100);
        CHECK(ncclCommGetAsyncError(comm, &result));
    }
    CHECK(result);
}

static ncclComm_t create(int blocking) {
    ncclComm_t comm;
    ncclConfig_t config = NCCL_CONFIG_INITIALIZER;
    config.blocking = blocking;
    if (rank == pick(ranks)) CHECK(ncclGetUniqueId(&shared->id));
    barrier();
    if (pick(2) && blocking) CHECK(ncclCommInitRank(&comm, ranks, shared->id, rank));
    else CHECK(ncclCommInitRankConfig(&comm, ranks, shared->id, rank, &config));
    barrier();
    return comm;
}

/* Only one rank splits within a group, where NCCL stores the communicator later. */
static ncclComm_t split(ncclComm_t parent) {
    ncclComm_t comm;
    const int grouped = rank == pick(ranks);
    if (grouped) CHECK(ncclGroupStart());
    CHECK(ncclCommSplit(parent, 0, rank, &comm, NULL));
    if (grouped) CHECK(ncclGroupEnd());
    return comm;
}

/* An in-place collective, which also updates the model. */
static ncclResult_t collective(ncclComm_t comm, cudaStream_t stream, int kind, int block) {
    const int count = ranks * block;
    for (int i = 0; i < count; i++) {
        int sum = 0, owner = i / block;
        for (int each = 0; each < ranks; each++) sum += model[each][i];
        const int result = kind < 2 ? sum : model[kind == 2 ? owner : 0][i];
        for (int each = 0; each < ranks; each++)
            if (kind != 1 || each == owner) model[each][i] = result;
    }
    int *const own = tensor + rank * block;
    switch (kind) {
        case 0: return ncclAllReduce(tensor, tensor, count, ncclInt, ncclSum, comm, stream);
        case 1: return ncclReduceScatter(tensor, own, block, ncclInt, ncclSum, comm, stream);
        case 2: return ncclAllGather(own, tensor, block, ncclInt, comm, stream);
        default: return ncclBcast(tensor, count, ncclInt, 0, comm, stream);
    }
}

static void step(ncclComm_t comm, ncclComm_t control, int never_waits) {
    const cudaStream_t stream = streams[pick(2)];
    const int receiver = pick(ranks), sender = (receiver + 1) % ranks, has_message = pick(2);
    const int late = pick(2 * ranks), held = pick(3) == 0 && never_waits, grouped = pick(2 * ranks) == rank;
    /* The message is sent only after the collective's call has returned. */
    if (has_message && rank == receiver) CHECK(ncclRecv(message, 1, ncclInt, sender, control, streams[2]));
    if (held) standinHold(stream);
    if (rank == late) never_waits ? barrier() : (void)usleep(500);
    if (grouped) CHECK(ncclGroupStart());
    const int kind = pick(4);
    const ncclResult_t result = collective(comm, stream, kind, pick(3) ? MAX_BLOCK - pick(7) : 2);
    await(comm, grouped && !result ? ncclGroupEnd() : result);
    if (rank != late && late < ranks && never_waits) barrier();
    if (held) standinRelease();
    if (has_message && rank == sender) CHECK(ncclSend(message + 1, 1, ncclInt, receiver, control, streams[2]));
}

static void program(ncclComm_t control) {
    state = seed * 2654435761u;
    for (int each = 0; each < ranks; each++)
        for (int i = 0; i < ranks * MAX_BLOCK; i++) model[each][i] = (i + seed) % 97 * (each + 1);
    memcpy(tensor, model[rank], sizeof *model);
    const int blocking = pick(3), never_waits = !routed || !blocking;
    const ncclComm_t comm = pick(4) == 0 && blocking ? split(control) : create(blocking != 0);
    for (int steps = 1 + pick(5); steps > 0; steps--) step(comm, control, never_waits);
    const int ending = pick(4);
    /* Finalising is all that this program does to wait for its results. */
    if (ending == 0) await(comm, ncclCommFinalize(comm));
    else CHECK(cudaDeviceSynchronize());
    REQUIRE(!memcmp(tensor, model[rank], sizeof *model));
    CHECK(cudaDeviceSynchronize());
    barrier();
    CHECK(ending < 3 ? ncclCommDestroy(comm) : ncclCommAbort(comm));
    if (!never_waits || pick(3)) return;
    /* The last rank never makes this call, so the others abort. */
    const ncclComm_t abandoned = create(blocking != 0);
    if (rank < ranks - 1) await(abandoned, collective(abandoned, streams[0], 0, 2));
    CHECK(ncclCommAbort(abandoned));
    CHECK(cudaDeviceSynchronize());
}

static int run_rank(int first, int end) {
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    CHECK(cudaSetDevice(rank));
    for (int i = 0; i < 3; i++) CHECK(cudaStreamCreateWithFlags(&streams[i], cudaStreamNonBlocking));
    CHECK(cudaMalloc((void **)&tensor, sizeof *model));
    CHECK(cudaMalloc((void **)&message, 2 * sizeof *message));
    /* This one is never destroyed. Its first call loads NCCL's kernel, which waits for the device. */
    const ncclComm_t control = create(1);
    CHECK(ncclBcast(message, 1, ncclInt, 0, control, streams[2]));
    for (seed = first; seed < end; seed++) alarm(60), program(control);
    return 0;
}

int main(int count, char **arguments) {
    if (count != 5 || (ranks = atoi(arguments[1])) > MAX_RANKS) return 2;
    routed = atoi(arguments[4]);
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    pthread_barrierattr_t attributes;
    pthread_barrierattr_init(&attributes);
    pthread_barrierattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED);
    pthread_barrier_init(&shared->barrier, &attributes, ranks);
    for (rank = 0; rank < ranks; rank++) {
        char number[12];
        sprintf(number, "%d", rank), setenv("RANK", number, 1);
        sprintf(number, "%d", rank / 2), setenv("FIREFLY_NODE_ID", number, 1);
        if (!fork()) return run_rank(atoi(arguments[2]), atoi(arguments[3]));
    }
    for (int status; wait(&status) > 0;)
        if (status) return printf("a rank ended with wait status %d\n", status), 1;
    return 0;
}
