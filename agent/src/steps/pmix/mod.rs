//! The PMIx server of one step on one node. It runs as the job's user; see [`scheduler_job::steps::pmix`].

mod callbacks;
mod library;

use library::{Info, Library, NOT_FOUND, Value};
use scheduler_job::steps::pmix::protocol::{Decoder, Node, Order, Report};
use std::fs::{DirBuilder, File};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Open MPI 4 names its shared memory after the host and the local rank, so two nodes on one machine need separate
/// directories.
const SHARED_MEMORY_DIRS: [&str; 3] = [
    "OMPI_MCA_btl_vader_backing_directory",
    "OMPI_MCA_osc_rdma_backing_directory",
    "OMPI_MCA_osc_sm_backing_directory",
];

/// Serves the step's tasks until the end of the input.
pub(super) fn serve() -> io::Result<i32> {
    let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    // SAFETY: system calls on numbers.
    unsafe {
        // The library's own output must not mix with the reports.
        libc::dup2(libc::STDERR_FILENO, libc::STDOUT_FILENO);
        // Tasks that save at one of the job's signals still need the server afterwards.
        for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGTERM, libc::SIGUSR1, libc::SIGUSR2, libc::SIGXCPU]
        {
            libc::signal(signal, libc::SIG_IGN);
        }
    }
    let mut orders = Orders::default();
    let Some((Order::Start { namespace, nodes, node }, _)) = orders.take()? else { return Ok(0) };
    callbacks::open(output, &namespace);
    // The library has threads, and must never be unloaded.
    let library = match Library::load() {
        Ok(library) => Box::leak(Box::new(library)),
        Err(cause) if Library::is_chosen() => return Err(io::Error::other(cause)),
        Err(cause) => {
            callbacks::report(&Report::NotInstalled { cause });
            return Ok(0);
        }
    };
    // The rank's shared memory is visible in containers, and the agent removes it even after SIGKILL.
    let parent =
        std::env::var_os(firefly_types::trace::DIR_VARIABLE).map_or_else(std::env::temp_dir, PathBuf::from);
    let dir = parent.join(format!("pmix.{}", std::process::id()));
    DirBuilder::new().mode(0o700).create(&dir).map_err(|e| {
        io::Error::new(e.kind(), format!("cannot create the PMIx server's directory {}: {e}", dir.display()))
    })?;
    let started = start(library, &namespace, &nodes, node, &dir).map_err(io::Error::other);
    let served = started.and_then(|()| follow(library, &namespace, &mut orders));
    let removed = scheduler_job::remove_tree(&dir);
    served.and(removed).map(|()| 0)
}

fn start(library: &Library, namespace: &str, nodes: &[Node], node: usize, dir: &Path) -> Result<(), String> {
    let own = nodes.get(node).ok_or("the PMIx server's node is not part of the step")?;
    let path = dir.display().to_string();
    let dir = || Value::Text(path.clone());
    let settings = vec![
        ("pmix.srvr.tmpdir", dir()),
        ("pmix.sys.tmpdir", dir()),
        ("pmix.hname", Value::Text(own.name.clone())),
        ("pmix.fqdn", Value::Flag(true)),
    ];
    library.start_server(&callbacks::CALLBACKS, settings)?;
    let mut infos = describe(namespace, nodes, own);
    infos.extend([("pmix.tmpdir", dir()), ("pmix.nsdir", dir()), ("pmix.tdir.rmclean", Value::Flag(true))]);
    library.register_step(namespace, own.tasks.len(), infos)?;
    let variables = own.tasks.iter().map(|task| {
        let mut variables = library.register_task(namespace, *task)?;
        if own.shares_host {
            variables.extend(SHARED_MEMORY_DIRS.map(|name| (name.to_owned(), path.clone())));
        }
        Ok((*task, variables))
    });
    callbacks::report(&Report::Ready { variables: variables.collect::<Result<_, String>>()? });
    Ok(())
}

/// The step's layout, under the keys of the PMIx standard.
fn describe(namespace: &str, nodes: &[Node], own: &Node) -> Vec<Info> {
    let count = |number: usize| Value::U32(u32::try_from(number).unwrap_or(u32::MAX));
    let list = |node: &Node| node.tasks.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let size = nodes.iter().map(|node| node.tasks.len()).sum();
    let mut infos = vec![
        ("pmix.jobid", Value::Text(namespace.into())),
        ("pmix.univ.size", count(size)),
        ("pmix.job.size", count(size)),
        ("pmix.max.size", count(size)),
        ("pmix.app.size", count(size)),
        ("pmix.job.napps", count(1)),
        ("pmix.aldr", Value::Rank(0)),
        ("pmix.nmap", Value::Text(nodes.iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(","))),
        ("pmix.pmap", Value::Text(nodes.iter().map(list).collect::<Vec<_>>().join(";"))),
        ("pmix.lpeers", Value::Text(list(own))),
        ("pmix.lldr", Value::Rank(own.tasks.first().copied().unwrap_or(0))),
        ("pmix.local.size", count(own.tasks.len())),
        ("pmix.node.size", count(own.tasks.len())),
    ];
    for (position, node) in nodes.iter().enumerate() {
        infos.extend(node.tasks.iter().zip(0..=u16::MAX).map(|(task, local)| {
            let infos = vec![
                // This key must come first.
                ("pmix.rank", Value::Rank(*task)),
                ("pmix.grank", Value::Rank(*task)),
                ("pmix.apprank", Value::Rank(*task)),
                ("pmix.appnum", count(0)),
                ("pmix.lrank", Value::U16(local)),
                ("pmix.nrank", Value::U16(local)),
                ("pmix.nodeid", count(position)),
                ("pmix.hname", Value::Text(node.name.clone())),
            ];
            ("pmix.pdata", Value::Infos(infos))
        }));
    }
    infos
}

fn follow(library: &Library, namespace: &str, orders: &mut Orders) -> io::Result<()> {
    while let Some((order, data)) = orders.take()? {
        match order {
            Order::Reply { request, status } => callbacks::complete(request, status, data),
            Order::Serve { node, request, task } => {
                let context = callbacks::serve_context(node, request);
                if library.request_data(namespace, task, callbacks::served, context).is_err() {
                    callbacks::report(&Report::Served { node, request, status: NOT_FOUND });
                }
            }
            Order::Exited { task } => callbacks::note_exit(task),
            Order::Start { .. } => {}
        }
    }
    library.stop_server().map_err(io::Error::other)
}

/// The orders on standard input.
#[derive(Default)]
struct Orders(Decoder);

impl Orders {
    fn take(&mut self) -> io::Result<Option<(Order, Vec<u8>)>> {
        let mut buffer = [0; 16 << 10];
        loop {
            if let Some(order) = self.0.take()? {
                return Ok(Some(order));
            }
            match io::stdin().read(&mut buffer) {
                Ok(0) => return Ok(None),
                Ok(length) => self.0.push(&buffer[..length]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}
