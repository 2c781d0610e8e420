//! Counts frames that a driver dropped after the XDP program had sent them.
//!
//! The program cannot see these drops and counts the frames as sent. Each driver counts them under its own names.

use redirector_base::net::ethtool::Ethtool;

/// Returns the frames that an interface's driver dropped after XDP sent them, since the interface came up. `None` if
/// the driver does not count them, or the interface does not exist in this network namespace.
pub fn driver_drops(interface: &str) -> Option<u64> {
    let ethtool = Ethtool::open(interface).ok()?;
    let is_veth = ethtool.driver().as_deref() == Some("veth");
    sum(is_veth, &ethtool.statistics().ok()?)
}

/// Sums the statistics that count such frames. Some drivers report totals besides the counts of each queue.
fn sum(is_veth: bool, statistics: &[(String, u64)]) -> Option<u64> {
    let counts: Vec<_> = statistics.iter().filter(|(name, _)| counts_drops(is_veth, name)).collect();
    // Skip a queue's counter if there is a total for it. The total has the same name without the queue's number.
    let counted = counts.iter().filter(|(name, _)| {
        let total = name.replace(|c: char| c.is_ascii_digit(), "");
        *name == total || counts.iter().all(|(other, _)| *other != total)
    });
    (!counts.is_empty()).then(|| counted.map(|(_, count)| count).sum())
}

/// Returns whether a statistic counts such frames. `xdp_drops` counts the program's own drops.
///
/// | driver | names |
/// |---|---|
/// | veth | `rx_queue_0_xdp_tx_errors`, `tx_queue_0_xdp_xmit_errors`, and `rx_queue_0_drops` for failed redirects |
/// | virtio_net | `tx0_xdp_tx_drops` |
/// | mlx4, mlx5 | `rx_xdp_tx_full`, `rx_xdp_tx_err`, `tx_xdp_full`, `rx_xdp_redirect_fail` |
/// | gve, mvneta, mtk_eth_soc, fec | `rx_xdp_tx_errors`, `rx_xdp_redirect_errors`, `tx_xdp_xmit_errors` |
/// | enetc | `Rx ring  0 XDP TX drops`, `Rx ring  0 XDP redirect failures` |
fn counts_drops(is_veth: bool, name: &str) -> bool {
    const DROPPED: [&str; 4] = ["err", "fail", "full", "tx_drop"];
    let name = name.to_ascii_lowercase().replace(' ', "_");
    if name.contains("xdp") {
        // A failed allocation is counted again as the error that it causes.
        !name.contains("alloc") && DROPPED.iter().any(|word| name.contains(word))
    } else {
        is_veth && name.ends_with("_drops")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counted(is_veth: bool, statistics: &[(&str, u64)]) -> Option<u64> {
        sum(is_veth, &statistics.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect::<Vec<_>>())
    }

    #[test]
    fn queues_are_summed_without_the_programs_own_drops() {
        let veth = [
            ("peer_ifindex", 7),
            ("rx_queue_0_xdp_packets", 1000),
            ("rx_queue_0_drops", 1),
            ("rx_queue_0_xdp_drops", 500),
            ("rx_queue_0_xdp_tx", 300),
            ("rx_queue_0_xdp_tx_errors", 20),
            ("rx_queue_1_xdp_tx_errors", 4),
            ("tx_queue_0_xdp_xmit_errors", 300),
        ];
        assert_eq!(counted(true, &veth), Some(325));
        let virtio = [("rx0_drops", 9), ("rx0_xdp_drops", 8), ("tx0_xdp_tx", 7), ("tx0_xdp_tx_drops", 6)];
        assert_eq!(counted(false, &virtio), Some(6));
    }

    #[test]
    fn totals_are_not_counted_twice() {
        let mlx5 = [("rx_xdp_tx_full", 5), ("tx_xdp_err", 1), ("rx0_xdp_tx_full", 2), ("rx1_xdp_tx_full", 3)];
        assert_eq!(counted(false, &mlx5), Some(6));
    }

    #[test]
    fn driver_without_such_statistics_gives_none() {
        assert_eq!(counted(false, &[("rx_packets", 5), ("rx_errors", 3), ("rx_xdp_drop", 2)]), None);
        let enetc = [("Rx ring  0 XDP TX drops", 2), ("Rx ring  0 XDP redirect failures", 3)];
        assert_eq!(counted(false, &enetc), Some(5));
    }
}
