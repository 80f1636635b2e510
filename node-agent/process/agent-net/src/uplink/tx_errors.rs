//! Finds the frames that a driver has failed to send for an XDP program among its statistics. The program cannot count
//! them: it has ended by then. Pure.

/// How the names of such counters end. Intel's drivers have none.
const SUFFIXES: [&str; 9] = [
    // veth, gve
    "xdp_tx_errors",
    "xdp_xmit_errors",
    // virtio_net
    "xdp_tx_drops",
    // mlx5
    "xdp_tx_full",
    "xdp_tx_err",
    "xdp_full",
    "xdp_err",
    // ena
    "xdp_tx_prepare_ctx_err",
    "xdp_tx_dma_mapping_err",
];

/// The sum over all queues; `None` if the driver has no such counter.
pub fn count(statistics: &[(String, u64)]) -> Option<u64> {
    SUFFIXES.iter().filter_map(|suffix| count_of(suffix, statistics)).reduce(u64::saturating_add)
}

fn count_of(suffix: &str, statistics: &[(String, u64)]) -> Option<u64> {
    // gve has the queue's number at the end, in brackets.
    let matching = statistics.iter().filter(|(name, _)| name.split('[').next().is_some_and(|it| it.ends_with(suffix)));
    // Some drivers list a total, which has no number, beside the queues' counters.
    let total = matching.clone().find(|(name, _)| !name.contains(|c: char| c.is_ascii_digit()));
    total.map(|(_, count)| *count).or_else(|| matching.map(|(_, count)| *count).reduce(u64::saturating_add))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(statistics: &[(&str, u64)]) -> Option<u64> {
        count(&statistics.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect::<Vec<_>>())
    }

    #[test]
    fn queues_are_summed_under_each_drivers_names() {
        let veth = [("rx_queue_0_xdp_tx", 90), ("rx_queue_0_xdp_tx_errors", 3), ("rx_queue_1_xdp_tx_errors", 4)];
        assert_eq!(of(&veth), Some(7));
        assert_eq!(of(&[("rx_xdp_tx[0]", 90), ("rx_xdp_tx_errors[0]", 1), ("tx_xdp_xmit_errors[8]", 2)]), Some(3));
        assert_eq!(of(&[("queue_0_tx_prepare_ctx_err", 90), ("queue_4_xdp_tx_prepare_ctx_err", 5)]), Some(5));
        assert_eq!(of(&[("rx_queue_0_xdp_drops", 90), ("tx_queue_0_xdp_tx_drops", 0)]), Some(0));
        assert_eq!(of(&[("tx_busy", 90)]), None);
    }

    #[test]
    fn a_total_is_not_added_to_its_parts() {
        assert_eq!(of(&[("tx_xdp_tx_drops", 3), ("tx0_xdp_tx_drops", 1), ("tx1_xdp_tx_drops", 2)]), Some(3));
        let mlx5 = [("rx_xdp_tx_full", 4), ("rx_xdp_tx_err", 1), ("tx_xdp_err", 2), ("rx0_xdp_tx_full", 4)];
        assert_eq!(of(&mlx5), Some(7));
    }
}
