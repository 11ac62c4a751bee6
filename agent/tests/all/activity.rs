//! The agent's `Activities`, as a scheduler receives them.

use crate::support::{Cluster, PATIENCE, quick, script};
use firefly_proto::scheduler as wire;
use firefly_proto::scheduler::agent_gateway_server::{AgentGateway, AgentGatewayServer};
use firefly_proto::scheduler::agent_order::Order;
use firefly_proto::scheduler::agent_report::Report;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Records an exception with the probe's own writer, and waits for the file `$GO`.
const CRASH: &str = r#"import os, sys, time
sys.path.append(os.path.dirname(os.environ["LD_PRELOAD"]))
from _firefly_probe import clocks, status
status.StatusFile().write_detail("failure", {"at_ns": clocks.now(), "exception": "KeyError: " + os.environ["KEY"]})
with open(os.environ["FIREFLY_CONTROL"] + "/say", "w") as say:
    say.write("step 7\n")
with open(os.environ["GO"] + ".log", "w") as log:
    os.dup2(log.fileno(), 1)
print("redirected")
while not os.path.exists(os.environ["GO"]):
    time.sleep(0.02)
sys.exit(1)
"#;

struct Connection {
    reports: Streaming<wire::AgentReport>,
    orders: mpsc::Sender<Result<wire::AgentOrder, Status>>,
}

/// A scheduler that hands each agent's connection to the test.
struct Gateway(mpsc::Sender<Connection>);

#[tonic::async_trait]
impl AgentGateway for Gateway {
    type AttachStream = ReceiverStream<Result<wire::AgentOrder, Status>>;
    type TunnelStream = ReceiverStream<Result<wire::RelayData, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<wire::AgentReport>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let (orders, stream) = mpsc::channel(16);
        assert!(self.0.send(Connection { reports: request.into_inner(), orders }).await.is_ok());
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn tunnel(
        &self,
        _: Request<Streaming<wire::TunnelData>>,
    ) -> Result<Response<Self::TunnelStream>, Status> {
        Err(Status::unimplemented("no tunnels"))
    }
}

impl Connection {
    async fn send(&self, order: Order) {
        self.orders.send(Ok(wire::AgentOrder { order: Some(order) })).await.unwrap();
    }

    async fn start(&self, job_id: u64, spec: wire::JobSpec) {
        let prepare = wire::PrepareRank {
            job_id,
            epoch: 1,
            world_size: 1,
            local_world_size: 1,
            spec: Some(spec),
            probe: true,
            ..Default::default()
        };
        self.send(Order::Prepare(prepare)).await;
        self.send(Order::Start(wire::StartRank { job_id, epoch: 1, ..Default::default() })).await;
    }

    /// The next sample that is as wanted. Fails if a rank's end comes first.
    async fn sample(&mut self, is_wanted: impl Fn(&wire::RankActivity) -> bool) -> wire::RankActivity {
        let search = async {
            loop {
                match self.reports.message().await.unwrap().unwrap().report.unwrap() {
                    Report::Ping(ping) => {
                        self.send(Order::Pong(wire::Pong { sequence: ping.sequence, unix_ns: 0 })).await
                    }
                    Report::Activities(activities) => {
                        if let Some(sample) = activities.ranks.into_iter().find(&is_wanted) {
                            return sample;
                        }
                    }
                    Report::Rank(report) => assert_ne!(report.state, "exited", "{report:?}"),
                    _ => {}
                }
            }
        };
        timeout(PATIENCE, search).await.expect("a sample")
    }

    async fn await_exit(&mut self) {
        while !matches!(self.reports.message().await.unwrap().unwrap().report, Some(Report::Rank(report)) if report.state == "exited")
        {
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_masked_final_sample_precedes_each_exit_also_after_an_agent_restart() {
    let mut cluster = Cluster::start(quick(), &[]).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    cluster.addr = listener.local_addr().unwrap();
    let (sender, mut connections) = mpsc::channel(1);
    let server = tonic::transport::Server::builder().add_service(AgentGatewayServer::new(Gateway(sender)));
    let own = firefly_proto::store::Server { id: 1, address: cluster.addr.to_string() };
    let server = server.add_service(firefly_control::directory(Arc::new(own), &cluster.secret));
    tokio::spawn(server.serve_with_incoming(firefly_control::accept_connections(listener, &cluster.secret)));
    cluster.start_agent(1, 1, None);
    let mut agent = timeout(PATIENCE, connections.recv()).await.unwrap().unwrap();

    let go = cluster.dir.path().join("go");
    let job = |code: &str| {
        let env = [("KEY", "a-secret-value"), ("GO", go.to_str().unwrap()), ("CODE", code)];
        let env = env.map(|(name, value)| (name.into(), value.into())).into();
        wire::JobSpec { env, secret_env: vec!["KEY".into()], ..script(1, 1, r#"exec python3 -c "$CODE""#) }
    };
    let cases = [
        ("import os; raise KeyError(os.environ['KEY'])", "KeyError: '***'"),
        ("import os; os.kill(os.getpid(), 9)", "killed by signal 9 (SIGKILL)"),
    ];
    for (job_id, (code, exception)) in (1..).zip(cases) {
        agent.start(job_id, job(code)).await;
        assert_eq!(agent.sample(|sample| sample.is_final).await.failure.unwrap().exception, exception);
        timeout(PATIENCE, agent.await_exit()).await.expect("the rank's exit");
    }

    agent.start(3, job(CRASH)).await;
    let sample = agent.sample(|sample| sample.reported_step.is_some() && sample.output_bytes >= 11).await;
    assert_eq!(sample.failure.unwrap().exception, "KeyError: ***");
    assert!(
        sample.io_bytes > 0 && sample.trainers.is_empty() && sample.first_reported_step.unwrap().step == 7
    );
    cluster.kill_agent(1);
    cluster.start_agent(1, 1, None);
    let mut agent = timeout(PATIENCE, connections.recv()).await.unwrap().unwrap();
    assert_eq!(agent.sample(|sample| sample.job_id == 3).await.reported_step, sample.reported_step);
    std::fs::write(&go, "").unwrap();
    assert_eq!(agent.sample(|sample| sample.is_final).await.failure.unwrap().exception, "KeyError: ***");
}
