//! Tests that groups form within the limits of launchers, stores and kernels.

use crate::common::{FileStore, launch, world};
use firefly_reduce::{Communicator, ReduceError, ReduceOp, Store, StoreError};
use firefly_types::{ClusterSecret, rank_status};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::cell::Cell;
use std::time::Duration;

struct Counting {
    store: FileStore,
    requests: Cell<u32>,
}

impl Store for Counting {
    fn set(&self, key: &str, value: &[u8]) -> Result<(), StoreError> {
        self.requests.set(self.requests.get() + 1);
        self.store.set(key, value)
    }

    fn get(&self, key: &str, timeout: Duration) -> Result<Vec<u8>, StoreError> {
        self.requests.set(self.requests.get() + 1);
        self.store.get(key, timeout)
    }
}

#[test]
fn many_nodes_need_no_higher_limit_of_descriptors_and_few_requests_to_the_store() {
    const TEST: &str = "many_nodes_need_no_higher_limit_of_descriptors_and_few_requests_to_the_store";
    world(TEST, "abcdefghijkl", |rank| {
        let allow = |limit| {
            setrlimit(Resource::Nofile, Rlimit { current: Some(limit), ..getrlimit(Resource::Nofile) })
                .unwrap();
        };
        // These stand in for the sockets of an earlier group of a thousand ranks.
        allow(1200);
        let _earlier: Vec<_> = (0..1100).map(|_| std::fs::File::open("/dev/null").unwrap()).collect();
        allow(1110);
        let store = Counting { store: FileStore(rank.dir.clone()), requests: Cell::new(0) };
        let group = Communicator::create(&rank.config("g"), &store).unwrap();
        let mut data = [1.0f32];
        group.allreduce_f32(&mut data, ReduceOp::Sum).unwrap();
        assert_eq!(data, [12.0]);
        let limit = if rank.rank == 0 { rank.size + 4 } else { 4 };
        assert!(store.requests.get() <= limit, "{} requests", store.requests.get());
    });
}

#[test]
fn every_rank_names_different_secrets_as_the_cause() {
    world("every_rank_names_different_secrets_as_the_cause", "aab", |rank| {
        let secret = |byte| Some(ClusterSecret::from_bytes([byte; 32]));
        for (name, odd_rank, odd_secret) in
            [("local", 1, secret(2)), ("remote", 2, secret(2)), ("none", 1, None)]
        {
            let mut config = rank.config(name);
            config.secret = if rank.rank == odd_rank { odd_secret } else { secret(1) };
            let error =
                Communicator::create(&config, &FileStore(rank.dir.clone())).err().unwrap().to_string();
            assert!(
                error.contains(&format!(" {odd_rank} ")) && error.contains("different secrets"),
                "{error}"
            );
        }
    });
}

/// Makes a system call fail in this thread and its future threads if its argument number `argument`
/// matches `test`. `unless` inverts the condition.
fn refuse(call: libc::c_long, argument: u32, test: (u32, u32), unless: bool, error: i32) {
    let step = |code: u32, k, jt, jf| libc::sock_filter { code: code as u16, jt, jf, k };
    let load = |at| step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, at, 0, 0);
    let mut steps = [
        load(0),
        step(libc::BPF_JMP | libc::BPF_JEQ, call as u32, 0, 3),
        load(16 + 8 * argument),
        step(libc::BPF_JMP | test.0, test.1, u8::from(unless), u8::from(!unless)),
        step(libc::BPF_RET, libc::SECCOMP_RET_ERRNO | error as u32, 0, 0),
        step(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0, 0),
    ];
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    rustix::thread::set_no_new_privs(true).unwrap();
    // SAFETY: the kernel copies the program, which lives until then.
    let result = unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) };
    assert_eq!(result, 0);
}

#[test]
fn old_and_hardened_kernels_form_groups_and_name_a_death() {
    const SO_PEERPIDFD: u32 = 77;
    let outcome = launch(
        "old_and_hardened_kernels_form_groups_and_name_a_death",
        "aa",
        |rank| {
            // Rank 0's kernel supports neither pidfds nor the seal. Rank 1's kernel requires the
            // seal.
            let seal = (libc::BPF_JSET, libc::MFD_NOEXEC_SEAL);
            if rank.rank == 0 {
                refuse(libc::SYS_getsockopt, 2, (libc::BPF_JEQ, SO_PEERPIDFD), false, libc::ENOPROTOOPT);
                refuse(libc::SYS_pidfd_open, 1, (libc::BPF_JEQ, 0), false, libc::ENOSYS);
                refuse(libc::SYS_memfd_create, 1, seal, false, libc::EINVAL);
            } else if rustix::fs::memfd_create("known", rustix::fs::MemfdFlags::NOEXEC_SEAL).is_ok() {
                refuse(libc::SYS_memfd_create, 1, seal, true, libc::EACCES);
            }
            let group = rank.group("g");
            assert_eq!(rank_status::of_process(std::process::id()).unwrap().len(), 1);
            group.barrier().unwrap();
            if rank.rank == 1 {
                std::process::exit(7);
            }
            let error = group.barrier().unwrap_err();
            assert!(matches!(error, ReduceError::PeerDied { rank: 1, .. }), "{error:?}");
        },
        |_, _| {},
    );
    if let Some(outcome) = outcome {
        let codes: Vec<_> = outcome.iter().map(|(status, _)| status.code()).collect();
        assert_eq!(codes, [Some(0), Some(7)], "{outcome:?}");
    }
}
