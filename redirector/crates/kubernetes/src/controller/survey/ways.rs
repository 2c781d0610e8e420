//! Checks each *way*: the path through the node port of a worker (a backend Node) to the pods of a Service.
//!
//! The health ports of kube-proxy say nothing about that way. They pass without a pod network, with flushed rules, and
//! while kube-proxy is cut off from the API server.
//!
//! The controller sends a SYN to up to eight TCP node ports of a Service on each of its workers, and acts after two
//! failures. With policy `Local`, a port that has never responded counts only if another worker's does. With policy
//! `Cluster`, kube-proxy uses every ready pod, so an unreachable pod fails its share of the clients through any worker.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};

use futures_util::future::join_all;

use super::node_ports::{connect_half_open, is_own_without_forwarding, lacks_udp_rule};
use crate::controller::service::family_of;

/// Connections to each worker after a failure. kube-proxy chooses a pod at random, so one would not tell a broken worker
/// from a broken pod.
const ATTEMPTS_IN_DOUBT: usize = 16;

/// Most ports of a Service that are checked. They are the last ones, where new ports are usually added.
const PORTS_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Way {
    Open,
    /// It leads to some pods only.
    Partial,
    Broken,
}

/// The results for one Service.
#[derive(Clone, Default)]
pub(crate) struct Ways {
    /// A Node without a result is missing.
    pub(crate) by_node: BTreeMap<String, Way>,
    /// The IP families that were checked.
    pub(crate) families: BTreeSet<&'static str>,
    /// Whether all connections of the last check have failed, which points to the pods.
    pub(crate) have_all_failed: bool,
    /// Whether a connection of the last check has failed.
    is_in_doubt: bool,
}

/// What to check for one Service.
#[derive(Clone)]
pub(crate) struct WayCheck {
    /// The addresses of its workers in each of its families, by the name of the Node.
    pub(crate) targets: BTreeMap<String, Vec<IpAddr>>,
    pub(crate) ports: NodePorts,
    /// Whether its policy is `Local`.
    pub(crate) is_local: bool,
}

/// The node ports at which a Service is checked.
#[derive(Clone)]
pub(crate) enum NodePorts {
    /// There is at least one.
    Tcp(Vec<u16>),
    /// For a Service without TCP. A UDP server need not respond, so a way can only turn out to be broken.
    Udp(u16),
}

impl Ways {
    fn next_attempts(&self) -> usize {
        if self.is_in_doubt { ATTEMPTS_IN_DOUBT } else { 1 }
    }
}

impl WayCheck {
    pub(super) async fn run(&self, before: &Ways) -> Ways {
        let ways = match &self.ports {
            NodePorts::Tcp(ports) => self.run_tcp(ports, before).await,
            NodePorts::Udp(port) => self.run_udp(*port, before).await,
        };
        Ways { families: self.targets.values().flatten().copied().map(family_of).collect(), ..ways }
    }

    async fn run_udp(&self, port: u16, before: &Ways) -> Ways {
        let results = join_all(self.targets.values().map(|addresses| fails_udp(addresses, port))).await;
        let mut ways = Ways { is_in_doubt: results.contains(&true), ..Ways::default() };
        // A single failed check breaks no way.
        if before.is_in_doubt {
            let broken = self.targets.keys().zip(results).filter(|(_, has_failed)| *has_failed);
            ways.by_node = broken.map(|(node, _)| (node.clone(), Way::Broken)).collect();
        }
        ways
    }

    async fn run_tcp(&self, ports: &[u16], before: &Ways) -> Ways {
        let checks = ports.iter().rev().take(PORTS_MAX).map(|port| {
            join_all(self.targets.values().map(|targets| most_failures(targets, *port, before.next_attempts())))
        });
        self.evaluate(before, &self.combine_ports(&join_all(checks).await))
    }

    /// Returns the failures of each Node at its worst port. The pods need not listen at every port, so a port that
    /// fails on all Nodes is ignored, unless it is the one with the fewest failures.
    fn combine_ports(&self, by_port: &[Vec<usize>]) -> Vec<usize> {
        let mut counted: Vec<_> = by_port.iter().filter(|failures| self.works_somewhere(failures)).collect();
        counted.extend(by_port.iter().min_by_key(|failures| failures.iter().sum::<usize>()));
        (0..self.targets.len()).map(|node| counted.iter().map(|failures| failures[node]).max().unwrap_or(0)).collect()
    }

    /// Returns whether any Node had no failure. With policy `Local`, this host does not count: pods see its address,
    /// which a NetworkPolicy may deny on all other Nodes.
    fn works_somewhere(&self, failures: &[usize]) -> bool {
        let mut results = self.targets.values().zip(failures);
        results.any(|(addresses, count)| *count == 0 && !(self.is_local && is_own_host(addresses)))
    }

    /// `failures` has the number of failed connections for each Node.
    fn evaluate(&self, before: &Ways, failures: &[usize]) -> Ways {
        let is_admitted = !self.is_local || self.works_somewhere(failures);
        let have_all_failed = failures.iter().all(|count| *count == before.next_attempts());

        let mut ways = Ways { have_all_failed, ..Ways::default() };
        for (node, &failures) in self.targets.keys().zip(failures) {
            let last = before.by_node.get(node).copied();
            // A NetworkPolicy may deny this host, so failures say nothing about a worker without an earlier result.
            if !is_admitted && last.is_none() && failures == before.next_attempts() {
                continue;
            }
            let way = match failures {
                0 => Some(Way::Open),
                // One failure changes nothing: kube-proxy may be a second behind the endpoints.
                1 if last != Some(Way::Broken) => last,
                ATTEMPTS_IN_DOUBT => Some(Way::Broken),
                // kube-proxy ignores the policy for its own host, so the failed pod may be on another Node.
                _ if self.is_local => Some(Way::Open),
                _ => Some(Way::Partial),
            };
            ways.by_node.extend(way.map(|way| (node.clone(), way)));
            ways.is_in_doubt |= failures > 0;
        }
        ways
    }
}

fn is_own_host(addresses: &[IpAddr]) -> bool {
    addresses.iter().any(|address| UdpSocket::bind((*address, 0)).is_ok())
}

async fn fails_udp(addresses: &[IpAddr], port: u16) -> bool {
    let results = join_all(addresses.iter().map(|address| lacks_udp_rule((*address, port).into()))).await;
    results.iter().any(|result| matches!(result, Ok(true))) || addresses.iter().copied().any(is_own_without_forwarding)
}

async fn most_failures(addresses: &[IpAddr], port: u16, attempts: usize) -> usize {
    let counts = addresses.iter().map(|address| count_failures((*address, port).into(), attempts));
    join_all(counts).await.into_iter().max().unwrap_or(0)
}

async fn count_failures(target: SocketAddr, attempts: usize) -> usize {
    if is_own_without_forwarding(target.ip()) {
        return attempts;
    }
    join_all((0..attempts).map(|_| connect_half_open(target))).await.iter().filter(|result| result.is_err()).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_port_counts_unless_it_works_nowhere() {
        let targets = ["w1", "w2"].map(|node| (node.to_owned(), Vec::new())).into();
        let check = WayCheck { targets, ports: NodePorts::Tcp(vec![30000, 30001]), is_local: true };
        assert_eq!(check.combine_ports(&[vec![0, 0], vec![0, 16]]), [0, 16]);
        assert_eq!(check.combine_ports(&[vec![0, 0], vec![16, 16]]), [0, 0]);
        assert_eq!(check.combine_ports(&[vec![5, 4], vec![16, 16]]), [5, 4]);
    }

    #[test]
    fn way_changes_only_after_a_second_check() {
        for (is_local, failures, expected) in [
            (false, &[0, 1][..], Some(Way::Open)),
            (false, &[1], None),
            (false, &[1, 16], Some(Way::Broken)),
            (false, &[1, 5], Some(Way::Partial)),
            (false, &[1, 16, 0], Some(Way::Open)),
            (true, &[1, 1], None),
            (true, &[0, 1, 5], Some(Way::Open)),
            (true, &[0, 1, 16], Some(Way::Broken)),
        ] {
            let ports = NodePorts::Tcp(vec![30000]);
            let check = WayCheck { targets: [("w1".to_owned(), Vec::new())].into(), ports, is_local };
            let ways = failures.iter().fold(Ways::default(), |ways, count| check.evaluate(&ways, &[*count]));
            assert_eq!(ways.by_node.get("w1").copied(), expected, "{is_local} {failures:?}");
        }
    }
}
