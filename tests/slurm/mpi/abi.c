/* Compiles only if the PMIx headers agree with agent/src/steps/pmix/library.rs. */
#include <pmix_server.h>
#include <stddef.h>

#define CHECK(condition) _Static_assert(condition, #condition)
#define SLOT(name) (offsetof(pmix_server_module_t, name) / sizeof(void *))

CHECK(sizeof(pmix_proc_t) == 260 && offsetof(pmix_proc_t, rank) == 256);
CHECK(sizeof(pmix_info_t) == 552 && offsetof(pmix_info_t, flags) == 512 && offsetof(pmix_info_t, value) == 520);
CHECK(sizeof(pmix_data_type_t) == 2 && offsetof(pmix_value_t, data) == 8);
CHECK(offsetof(pmix_data_array_t, size) == 8 && offsetof(pmix_data_array_t, array) == 16);
CHECK(SLOT(client_connected) == 0 && SLOT(client_finalized) == 1 && SLOT(abort) == 2 && SLOT(fence_nb) == 3);
CHECK(SLOT(direct_modex) == 4 && SLOT(job_control) == 19 && sizeof(pmix_server_module_t) <= 64 * sizeof(void *));
CHECK(PMIX_BOOL == 1 && PMIX_STRING == 3 && PMIX_UINT16 == 13 && PMIX_UINT32 == 14);
CHECK(PMIX_INFO == 24 && PMIX_DATA_ARRAY == 39 && PMIX_PROC_RANK == 40 && (PMIX_RANK_WILDCARD) == UINT32_MAX - 1);
CHECK(PMIX_ERR_NOT_FOUND == -46 && PMIX_ERR_NOT_SUPPORTED == -47 && PMIX_OPERATION_SUCCEEDED == -157);
