//! Deduces the addresses of the cluster's nodes from the keepalived files. Only unicast VRRP configurations name them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::instances::Group;
use crate::site::NODES_MAX;
use crate::statement::Statement;

const SOURCE: &str = "unicast_src_ip|mcast_src_ip";

/// The addresses that the file of one node names, each with its line.
#[derive(Default)]
struct NodeAddresses<'a> {
    own: Vec<(IpAddr, &'a Statement)>,
    peers: Vec<(IpAddr, &'a Statement)>,
}

impl NodeAddresses<'_> {
    fn has_peer(&self, address: IpAddr) -> bool {
        self.peers.iter().any(|(peer, _)| *peer == address)
    }

    fn peer_count(&self) -> usize {
        self.peers.iter().map(|(peer, _)| peer).collect::<BTreeSet<_>>().len()
    }
}

/// Returns the address of each member, where it is known. The nodes with a file are first. `given` has priority.
pub(crate) fn find(files: usize, groups: &[Group<'_>], given: &[IpAddr]) -> Vec<Option<IpAddr>> {
    let mut nodes: Vec<NodeAddresses<'_>> = (1..=files).map(|id| read(groups, id)).collect();
    keep_one_family(&mut nodes, given);
    let mut all_peers: Vec<IpAddr> = Vec::new();
    for (peer, _) in nodes.iter().flat_map(|node| &node.peers) {
        all_peers.extend(Some(*peer).filter(|peer| all_peers.len() < NODES_MAX && !all_peers.contains(peer)));
    }

    let mut members: Vec<Option<IpAddr>> = given.iter().copied().map(Some).collect();
    for node in nodes.iter().skip(given.len()) {
        // A node's own address is the one that other nodes list as a peer, but it does not.
        let others: Vec<IpAddr> = all_peers.iter().copied().filter(|peer| !node.has_peer(*peer)).collect();
        let deduced = if let [only] = others[..] { Some(only) } else { None };
        let address = node.own.first().map(|(address, _)| *address).or(deduced);
        members.push(address.filter(|address| !members.contains(&Some(*address))));
    }

    // The remaining peers become members, unless they may be known nodes: given under another address, or with a file
    // but no known address.
    let are_all_given = nodes.iter().all(|node| node.peer_count() < given.len());
    if !are_all_given && (files == 1 || members.iter().all(Option::is_some)) {
        all_peers.retain(|peer| !members.contains(&Some(*peer)));
        members.extend(all_peers.into_iter().map(Some));
    }

    for (address, line) in nodes.iter().flat_map(|node| node.own.iter().chain(&node.peers)) {
        if members.contains(&Some(*address)) {
            line.mark_used()
        } else {
            line.mark_lost("no [[member]] has this address: name the nodes with --node")
        }
    }
    match members.len() {
        1 if groups.is_empty() => members.clear(),
        // VRRP implies a second node, even if no file names it.
        1 => members.push(None),
        _ => {}
    }
    members
}

/// Keeps the family of the given addresses, or else prefers IPv4. A host with both would become two members.
fn keep_one_family(nodes: &mut [NodeAddresses<'_>], given: &[IpAddr]) {
    let mut all = nodes.iter().flat_map(|node| node.own.iter().chain(&node.peers));
    let is_ipv4 = given.first().map_or_else(|| all.any(|(address, _)| address.is_ipv4()), IpAddr::is_ipv4);
    for list in nodes.iter_mut().flat_map(|node| [&mut node.own, &mut node.peers]) {
        for (_, line) in list.extract_if(.., |(address, _)| address.is_ipv4() != is_ipv4) {
            line.mark_unneeded("a [[member]] has one address, and holds VIPs of both families");
        }
    }
}

/// Reads the addresses on the interface of the node's first instance.
fn read<'a>(groups: &[Group<'a>], id: usize) -> NodeAddresses<'a> {
    let mut found = NodeAddresses::default();
    let instances: Vec<&Statement> =
        groups.iter().filter(|group| group.id == id).flat_map(|group| group.instances.iter().copied()).collect();
    let interface = |instance: &'a Statement| instance.take("interface").map(|line| line.word(1));
    let mut sources = BTreeSet::<IpAddr>::new();
    for instance in &instances {
        // The peers of a second source address are the same hosts again.
        let source = instance.all(SOURCE).pop().and_then(|line| line.word(1).parse::<IpAddr>().ok());
        let is_second = |new: IpAddr| sources.iter().any(|old| *old != new && old.is_ipv4() == new.is_ipv4());
        if interface(instance) != interface(instances[0]) || source.is_some_and(is_second) {
            for line in instance.all(SOURCE).into_iter().chain(instance.all("unicast_peer")) {
                line.mark_all_unneeded("the nodes use their first network; a [[member.link]] adds another");
            }
            continue;
        }
        let known = found.own.len();
        found.own.extend(instance.all(SOURCE).into_iter().filter_map(|line| Some((line.address(line.word(1))?, line))));
        sources.extend(found.own[known..].iter().map(|(address, _)| *address));
        let peers = instance.entries("unicast_peer").into_iter();
        found.peers.extend(peers.filter_map(|entry| Some((entry.address(entry.word(0))?, entry))));
    }
    found
}
