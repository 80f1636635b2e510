//! Tests what depends on the uplink's driver and on the network behind it, with veths and a bridge in their place.

use super::*;
use crate::limits::{Limits, MtuLimit, Support};
use crate::uplink::tuning::Tuner;
use bpf_loader::netdev::nic::{self, NativeXdpTrial, Queues, XdpMode};
use wait::{Limit, wait_for_async};

const LIMIT: Limit = Limit::secs(60).every_ms(100);

impl NetStackLab {
    /// Adds the veth `card` to n1, with EC2's MTU. Both ends have four queues.
    fn add_nic(&self) {
        let settings = "mtu 9001 numrxqueues 4 numtxqueues 4";
        sh(&format!("ip -n {}n1 link add name card {settings} type veth peer name peer {settings}", self.prefix));
    }

    /// Runs a command of nft(8) at the bridge.
    fn nft(&self, command: &str) -> String {
        let mut nft = Process::new("ip");
        let output = nft.args(["netns", "exec", &format!("{}r", self.prefix), "nft", command]).output().expect("ip");
        assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Applies a rule to what n2 sends from other addresses than its own.
    fn on_foreign_sources(&self, table: &str, action: &str) {
        self.nft(&format!(
            "add table bridge {table}; add chain bridge {table} c {{ type filter hook prerouting priority 0; }}; \
             add rule bridge {table} c iifname pn2 ip saddr != 10.77.0.12 {action}"
        ));
    }

    /// Whether n2 sends TCP from another address than its own during `work`.
    fn bypasses_tunnel(&self, work: impl FnOnce()) -> bool {
        self.on_foreign_sources("seen", "ip protocol tcp counter");
        work();
        let counted = self.nft("list table bridge seen");
        self.nft("delete table bridge seen");
        !counted.contains("packets 0 ")
    }
}

fn limits(mtu: MtuLimit, half_of_queues: bool) -> impl Fn(&nic::Nic) -> Support + Copy {
    move |_| Support::Limited(Limits { mtu, half_of_queues, features_off: &["rx-checksum"] })
}

#[test]
#[ignore = "needs ebpf, ip"]
fn tuning_is_applied_again_after_a_renewal_and_a_failure_names_the_command() {
    let lab = NetStackLab::new();
    lab.add_nic();
    within(&lab.netns("n1"), || {
        let mut tuner = Tuner::default();
        let table = limits(MtuLimit::Fixed(3498), true);
        let now = || nic::read("card").expect("a card");
        assert!(now().driver == "veth" && now().features.contains(&"rx-checksum".to_owned()));
        for _start_and_renewal in 0..2 {
            sh("ip link set dev card mtu 9001");
            tuner.tune_with("card", table);
            assert_eq!((now().mtu, now().queues, tuner.notice()), (3498, Queues { rx: 2, tx: 2, combined: 0 }, None));
        }
        assert!(!now().features.contains(&"rx-checksum".to_owned()));

        sh("ip link set dev card mtu 1500");
        tuner.tune_with("card", table);
        assert_eq!(now().mtu, 1500, "it is never raised");

        sh("ip link set dev card mtu 1400");
        tuner.tune_with("card", limits(MtuLimit::Fixed(10), true));
        assert!(tuner.notice().is_some_and(|notice| notice.contains("`ip link set dev card mtu 10`")));
    });
}

#[test]
#[ignore = "needs ebpf, ip"]
fn an_uncertain_limit_is_applied_only_if_the_driver_refuses() {
    let lab = NetStackLab::new();
    lab.add_nic();
    within(&lab.netns("n1"), || {
        let tuned_mtu = || {
            Tuner::default().tune_with("card", limits(MtuLimit::IfRefused(3498), false));
            nic::read("card").expect("a card").mtu
        };
        // Older kernels refuse a veth whose peer has a large MTU.
        sh("ip link set dev peer mtu 1500");
        assert_eq!(tuned_mtu(), 9001);
        assert_eq!(nic::xdp_mode("card").expect("a mode"), None, "the trial leaves nothing behind");

        nic::set_queues("card", Queues { rx: 1, tx: 1, combined: 0 }).expect("fewer queues than the peer");
        let trial = nic::try_native_xdp("card").expect("an answer");
        assert!(matches!(&trial, NativeXdpTrial::Refused(reason) if reason.contains("rx queues")), "{trial:?}");
        assert_eq!(tuned_mtu(), 3498);
    });
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs ebpf, ip, nft"]
async fn a_source_check_falls_back_to_the_tunnel_and_tx_errors_are_reported() {
    let lab = NetStackLab::new();
    let one = lab.start_plain(1);
    let two = lab.start_plain(2);
    for stack in [&one, &two] {
        stack.set_routing(lab.routing(1, Vec::new())).await.expect("routed");
    }
    let id = AllocId::from_random(0xa2 << 120 | 2);
    let alloc_net = two.create_network(id, port(23_002)).await.expect("a network");
    let address = alloc_net.address.expect("an address");
    serve(&alloc_net.netns.expect("a namespace"), "a2");
    let balancing = model::Balancing { direct: true, ..model::Balancing::default() };
    for stack in [&one, &two] {
        let instance = Instance { balancing: balancing.clone(), ..lab.instance(2, id, address) };
        stack.set_routing(lab.routing(2, vec![instance])).await.expect("routed");
    }
    let trial = within(&lab.netns("n1"), || nic::try_native_xdp("u0")).expect("an answer");
    assert_eq!(trial, NativeXdpTrial::Occupied(XdpMode::Native), "the agent's program is left alone");

    let direct = || assert_eq!(answers(&lab.netns("c"), "10.77.0.11:80"), set(["a2 10.77.0.50"]));
    let plain = || assert_eq!(answers(&lab.netns("n1"), &format!("{address}:8080")), set(["a2 10.64.1.1"]));
    let both_bypass = async || lab.bypasses_tunnel(direct) && lab.bypasses_tunnel(plain);
    let notices = async || {
        let notices = two.report().await.expect("a report").notices;
        notices.into_iter().filter(|notice| notice.contains("source address check")).collect::<Vec<_>>()
    };
    wait_for_async("the probes to pass", LIMIT, both_bypass).await;

    lab.on_foreign_sources("check", "drop");
    wait_for_async("n2 to report the check for both", LIMIT, async || notices().await.len() == 2).await;
    assert!(notices().await[0].contains("do not reach n1"));
    assert!(!lab.bypasses_tunnel(direct) && !lab.bypasses_tunnel(plain));

    lab.nft("delete table bridge check");
    wait_for_async("the notices to be withdrawn", LIMIT, async || notices().await.is_empty()).await;
    wait_for_async("traffic to leave the tunnel again", LIMIT, both_bypass).await;

    // Without GRO, the other end of a veth does not take frames from XDP.
    let unsent = async || one.report().await.expect("a report").drops["xdp_tx_errors"];
    let before = unsent().await;
    bpf_loader::set_gro(&lab.netns("r"), "pn1", false).expect("a veth");
    wait_for_async("unsent frames to be counted", LIMIT, async || unsent().await > before).await;
}
