//! Certificates that are renewed, expire or lose their CA, while tunnels are in the pool.

use super::harness::*;
use super::redirected::Cluster;
use std::time::Duration;
use traffic::MeshRefusal;

#[tokio::test]
#[ignore = "needs root, ip"]
async fn certificates_are_renewed_after_a_ca_rotation() {
    let mut cluster = Cluster::running().await;
    cluster.call().await.expect("an answer");
    let next = cluster.authority.successor().expect("another CA");
    let both = next.certificate_pem() + &cluster.authority.certificate_pem();
    for node in [&mut cluster.caller, &mut cluster.server] {
        node.update.authorities.clone_from(&both);
        assert_eq!(node.send().await.requests.len(), 2, "the node and its service need certificates of the new CA");
    }
    cluster.call().await.expect("the old certificates are valid");
    cluster.server.sync(&next).await;
    cluster.call().await.expect("old and new certificates work together");
    cluster.caller.sync(&next).await;
    for node in [&mut cluster.caller, &mut cluster.server] {
        node.update.authorities = next.certificate_pem();
        assert_eq!(node.send().await.requests.len(), 0);
    }
    cluster.call().await.expect("the new certificates are valid");
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_pooled_tunnel_does_not_outlive_the_trust_in_its_clients_ca() {
    let mut cluster = Cluster::running().await;
    let next = cluster.authority.successor().expect("another CA");
    for node in [&mut cluster.caller, &mut cluster.server] {
        node.update.authorities = next.certificate_pem() + &cluster.authority.certificate_pem();
    }
    cluster.caller.send().await;
    cluster.server.sync(&next).await;
    cluster.call().await.expect("both CAs are trusted");
    cluster.server.update.authorities = next.certificate_pem();
    cluster.server.send().await;
    assert!(cluster.call().await.is_err());
    assert_eq!(
        cluster.server.refusals().await,
        [(String::new(), "db".to_owned(), MeshRefusal::UntrustedCertificate, 1)]
    );
}

/// Calls until the certificate of one side has expired. Returns who the other side has refused for that.
async fn refused_after_expiry(is_callers: bool) -> Vec<String> {
    let (mut cluster, db) = Cluster::new().await;
    reverse(db);
    let Cluster { authority, caller, server, .. } = &mut cluster;
    let (expiring, other) = if is_callers { (caller, server) } else { (server, caller) };
    other.sync(authority).await;
    expiring.sync_with(|request, service| sign(authority, request, service, Duration::from_secs(2))).await;
    soon(async {
        let mut calls = tokio::time::interval(Duration::from_millis(50));
        loop {
            calls.tick().await;
            let is_answered = cluster.call().await.is_ok();
            let refusals = if is_callers { &mut cluster.server } else { &mut cluster.caller }.refusals().await;
            if !refusals.is_empty() {
                assert!(
                    refusals.iter().all(|(_, _, reason, _)| *reason == MeshRefusal::ExpiredCertificate),
                    "{refusals:?}"
                );
                assert!(!is_answered);
                return refusals.into_iter().map(|(_, destination, ..)| destination).collect();
            }
        }
    })
    .await
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_callers_certificate_expires_also_for_pooled_tunnels() {
    assert_eq!(refused_after_expiry(true).await, ["db"]);
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_servers_certificate_expires_also_for_pooled_tunnels() {
    assert_eq!(refused_after_expiry(false).await, ["db"]);
}
