//! What nodes' traffic reports cost Raft: the latency of writes with and without them, in alternating rounds.

#[path = "../../../../common/domain/traffic/benches/traffic/workload.rs"]
mod workload;

use crate::agents::Fleet;
use crate::{Cluster, FLEET, VALUE_BYTES, at, support, write};
use bench_report::{Report, Row, Series};
use model::{AllocId, Role};
use server::{Server, TokenRequest};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tonic::transport::Channel;
use traffic::REPORT_INTERVAL;
use wire::pb;
use wire::pb::traffic_client::TrafficClient;
use workload::{INSTANCES, NODES, SERVICES, Workload, node_id};

const ROUNDS: usize = 4;
/// Groups in one job.
const GROUPS: usize = 100;
/// The pause between two writes, so that the writer leaves the processor to the others.
const PAUSE: Duration = Duration::from_millis(2);
/// Time for the last reports to reach all servers.
const SETTLE: Duration = Duration::from_secs(3);

pub async fn measure(report: &mut Report, cluster: &Cluster) {
    let leader = &cluster.servers[0];
    let fleet = Fleet::join(leader, FLEET).await;
    let mut allocs = Vec::new();
    for job in 0..SERVICES / GROUPS {
        allocs.extend(fleet.place(leader, &format!("job{job}"), GROUPS, INSTANCES).await);
    }
    let (is_reporting, reporting) = watch::channel(false);
    // Nodes are normally on other machines, so their work must not occupy threads of the servers.
    let elsewhere = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let nodes = connect(leader, &allocs, elsewhere.handle()).await;
    elsewhere.spawn(send_reports(nodes, reporting));

    let mut with = Vec::new();
    let mut without = Vec::new();
    for _ in 0..ROUNDS {
        tokio::time::sleep(SETTLE).await;
        without.push(write_for(REPORT_INTERVAL, cluster.leader_channel()).await);
        is_reporting.send_replace(true);
        // The first reports reach the followers only with the next flush.
        tokio::time::sleep(SETTLE).await;
        with.push(write_for(REPORT_INTERVAL, cluster.leader_channel()).await);
        is_reporting.send_replace(false);
    }
    elsewhere.shutdown_background();
    let status = support::get(&cluster.servers[2], "/v1/mesh/traffic/status").await.json();
    let refused = support::get(leader, "/v1/mesh/traffic/status").await.json()["Refused"].clone();
    assert!(status["Series"].as_u64() >= Some(5 * SERVICES as u64) && refused == 0, "{status}, {refused} refused");

    for (name, share) in [("median", 0.5), ("p99", 0.99)] {
        let series =
            |name, rounds: &mut [Vec<Duration>]| Series::values(name, rounds.iter_mut().map(|took| at(took, share)));
        let row = Row::cost(format!("5,000 nodes report traffic: a write, {name}"), "ms", series("meshctl", &mut with));
        report.add(row.baseline(series("without reports", &mut without)));
    }
}

/// Each node's connection, and the report that it sends again and again.
async fn connect(
    leader: &Server,
    allocs: &[AllocId],
    elsewhere: &tokio::runtime::Handle,
) -> Vec<(Channel, pb::TrafficReport)> {
    let mut workload = Workload::new(allocs.as_chunks().0.iter().copied());
    let request = TokenRequest { role: Role::Agent, uses: NODES as u32, ttl: Some(Duration::from_secs(600)) };
    let token = Arc::new(leader.create_token(request).await.unwrap());
    let address = leader.rpc_address();
    let mut nodes = Vec::new();
    for batch in (0..NODES).collect::<Vec<_>>().chunks(16) {
        let join = |number: &usize| {
            let token = Arc::clone(&token);
            let name = format!("r{number}");
            let id = node_id(*number);
            elsewhere.spawn(async move {
                let channel =
                    support::channel(address, &support::enrol(address, &token, &name, Some(id)).await.unwrap());
                TrafficClient::new(channel.clone()).report(pb::TrafficReport::default()).await.unwrap();
                channel
            })
        };
        for (joined, number) in batch.iter().map(join).collect::<Vec<_>>().into_iter().zip(batch) {
            let report = workload.report(*number, REPORT_INTERVAL.as_secs_f64());
            nodes.push((joined.await.unwrap(), wire::traffic::encode_report(&report)));
        }
    }
    nodes
}

/// Lets the nodes report in turn, each once in every interval.
async fn send_reports(nodes: Vec<(Channel, pb::TrafficReport)>, reporting: watch::Receiver<bool>) {
    let mut ticks = tokio::time::interval(REPORT_INTERVAL / NODES as u32);
    for (channel, report) in nodes.iter().cycle() {
        ticks.tick().await;
        if *reporting.borrow() {
            let mut client = TrafficClient::new(channel.clone());
            let report = report.clone();
            tokio::spawn(async move { client.report(report).await });
        }
    }
}

async fn write_for(time: Duration, channel: Channel) -> Vec<Duration> {
    let end = Instant::now() + time;
    let mut took = Vec::new();
    while Instant::now() < end {
        let began = Instant::now();
        write(channel.clone(), VALUE_BYTES).await;
        took.push(began.elapsed());
        tokio::time::sleep(PAUSE).await;
    }
    took
}
