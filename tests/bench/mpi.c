/* Times collectives: the slowest rank's mean over some repeats, out of place. It calls MPI, or ffreduce's C interface
   with -DFFREDUCE, or oneCCL if it is compiled as C++ with -DONECCL. MPI cannot sum bf16. With -DCOPY, it only copies
   the input to the output.

   Arguments: a collective, float or bfloat16, and then pairs of repeats and bytes. The bytes are those of the larger
   buffer. Rank 0 prints "BYTES MICROSECONDS" for each pair. */
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { ALL_REDUCE, REDUCE_SCATTER, ALL_GATHER, ALL_TO_ALL, BROADCAST, KINDS };
static const char *const NAMES[KINDS] = {"all_reduce", "reduce_scatter", "all_gather", "all_to_all", "broadcast"};
static int rank, ranks, kind, is_bf16;

static void check(int holds, const char *what) {
    if (holds) return;
    fprintf(stderr, "rank %d: %s\n", rank, what);
    MPI_Abort(MPI_COMM_WORLD, 1);
}

/* Each variant has join() and run(). A block is one rank's part of the whole, in elements. */
#if defined(FFREDUCE)
#include <ffreduce.h>
static ffr_comm *group;

static void join(void) {
    ffr_config config = {.struct_size = sizeof config, .rank = rank, .size = ranks};
    check(ffr_comm_create(&config, &group) == FFR_OK, "cannot form the group");
}

static void run(void *in, void *out, size_t whole, size_t block) {
    static const int kinds[KINDS] = {FFR_ALLREDUCE, FFR_REDUCE_SCATTER, FFR_ALLGATHER, FFR_ALLTOALL, FFR_BROADCAST};
    ffr_buf from = {kind == BROADCAST ? out : in, kind == ALL_GATHER ? block : whole};
    ffr_buf to = {out, kind == REDUCE_SCATTER ? block : whole};
    ffr_args args = {.struct_size = sizeof args, .kind = kinds[kind], .dtype = is_bf16 ? FFR_BF16 : FFR_F32,
                     .flags = FFR_SUBMIT_INLINE | FFR_SUBMIT_WAIT_FOLLOWS, .in = &from, .in_n = 1, .out = &to, .out_n = 1};
    ffr_op *op;
    check(ffr_submit(group, &args, &op) == FFR_OK && ffr_op_wait(op, -1) == FFR_OK, "the collective has failed");
    ffr_op_free(op);
}
#elif defined(ONECCL)
#include <oneapi/ccl.hpp>
static ccl::communicator *group;

static void join(void) {
    ccl::init();
    ccl::kvs::address_type address;
    auto store = rank == 0 ? ccl::create_main_kvs() : nullptr;
    if (store) address = store->get_address();
    MPI_Bcast(address.data(), address.size(), MPI_BYTE, 0, MPI_COMM_WORLD);
    group = new ccl::communicator(ccl::create_communicator(ranks, rank, store ? store : ccl::create_kvs(address)));
}

static void run(void *in, void *out, size_t whole, size_t block) {
    auto type = is_bf16 ? ccl::datatype::bfloat16 : ccl::datatype::float32;
    if (kind == ALL_REDUCE) ccl::allreduce(in, out, whole, type, ccl::reduction::sum, *group).wait();
    if (kind == REDUCE_SCATTER) ccl::reduce_scatter(in, out, block, type, ccl::reduction::sum, *group).wait();
    if (kind == ALL_GATHER) ccl::allgather(in, out, block, type, *group).wait();
    if (kind == ALL_TO_ALL) ccl::alltoall(in, out, block, type, *group).wait();
    if (kind == BROADCAST) ccl::broadcast(out, whole, type, 0, *group).wait();
}
#elif defined(COPY)
static void join(void) {}

static void run(void *in, void *out, size_t whole, size_t block) {
    memcpy(out, in, whole * (is_bf16 ? 2 : 4));
    /* The compiler must not merge the repeats. */
    __asm__ volatile("" ::: "memory");
}
#else
static void join(void) { check(!is_bf16, "MPI cannot sum bf16"); }

static void run(void *in, void *out, size_t whole, size_t block) {
    if (kind == ALL_REDUCE) MPI_Allreduce(in, out, whole, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
    if (kind == REDUCE_SCATTER) MPI_Reduce_scatter_block(in, out, block, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
    if (kind == ALL_GATHER) MPI_Allgather(in, block, MPI_FLOAT, out, block, MPI_FLOAT, MPI_COMM_WORLD);
    if (kind == ALL_TO_ALL) MPI_Alltoall(in, block, MPI_FLOAT, out, block, MPI_FLOAT, MPI_COMM_WORLD);
    if (kind == BROADCAST) MPI_Bcast(out, whole, MPI_FLOAT, 0, MPI_COMM_WORLD);
}
#endif

/* Sets elements to a small integer. A bf16 is the upper half of a float. */
static void fill(char *buffer, size_t count, float value) {
    if (is_bf16)
        for (size_t i = 0; i < count; i++) memcpy(buffer + 2 * i, (char *)&value + 2, 2);
    else
        for (size_t i = 0; i < count; i++) memcpy(buffer + 4 * i, &value, 4);
}

static double microseconds(int repeats, size_t bytes) {
    size_t size = is_bf16 ? 2 : 4, block = bytes / size / ranks;
    size_t whole = kind == ALL_REDUCE || kind == BROADCAST ? bytes / size : block * ranks;
    char *in = (char *)malloc(bytes), *out = (char *)malloc(bytes), last[4];
    check(in && out, "out of memory");
    fill(in, whole, rank + 1);
    fill(out, whole, rank + 1);
    double started = 0;
    for (int k = -(repeats + 4) / 5; k < repeats; k++) {
        if (k == 0) {
            MPI_Barrier(MPI_COMM_WORLD);
            started = MPI_Wtime();
        }
        run(in, out, whole, block);
    }
    double mine = (MPI_Wtime() - started) / repeats, slowest;
    MPI_Allreduce(&mine, &slowest, 1, MPI_DOUBLE, MPI_MAX, MPI_COMM_WORLD);
#ifdef COPY
    fill(last, 1, rank + 1);
#else
    fill(last, 1, kind <= REDUCE_SCATTER ? ranks * (ranks + 1) / 2 : kind == BROADCAST ? 1 : ranks);
#endif
    check(!memcmp(out + ((kind == REDUCE_SCATTER ? block : whole) - 1) * size, last, size), "the result is wrong");
    free(in);
    free(out);
    return slowest * 1e6;
}

static void finalize(void) { MPI_Finalize(); }

int main(int argc, char **argv) {
    MPI_Init(&argc, &argv);
    /* oneCCL uses MPI in its own exit handlers, which run before this one. */
    atexit(finalize);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &ranks);
    while (kind < KINDS && strcmp(argv[1], NAMES[kind])) kind++;
    check(kind < KINDS, "unknown collective");
    is_bf16 = !strcmp(argv[2], "bfloat16");
    join();
    for (int i = 3; i + 1 < argc; i += 2) {
        double time = microseconds(atoi(argv[i]), strtoull(argv[i + 1], NULL, 10));
        if (rank == 0) printf("%s %.3f\n", argv[i + 1], time);
    }
    return 0;
}
