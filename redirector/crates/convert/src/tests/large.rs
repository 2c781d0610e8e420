//! Inputs that take minutes if each of their parts is compared with all others.

use std::cell::Cell;
use std::net::Ipv4Addr;
use std::path::Path;

use super::{KEY, assert_has, converted, losses};
use crate::{Source, convert};

const PARTS: u32 = 10_000;

/// Joins many parts. Each gets an address of its own in `10.NET.0.0/16`.
fn repeated(net: u32, part: impl Fn(Ipv4Addr) -> String) -> String {
    (0..PARTS).map(|number| part(Ipv4Addr::from_bits((10 << 24) + (net << 16) + number))).collect()
}

#[test]
fn many_real_servers() {
    let servers = repeated(1, |address| format!("real_server {address} {{ TCP_CHECK }}\n"));
    let site = converted(&[&format!("virtual_server 192.0.2.10 80 {{\n{servers}")]);
    assert_eq!(site.cluster.matches("[[pool.backend]]").count(), PARTS as usize);
}

#[test]
fn many_virtual_servers() {
    let server = |vip| format!("virtual_server ::1:{vip} 80 {{ real_server ::2:{vip} }}\n");
    let site = converted(&[&repeated(1, server)]);
    assert_eq!(site.cluster.matches("[[service]]").count(), PARTS as usize);
}

#[test]
fn many_instances() {
    let instance = |vip| format!("vrrp_instance {vip} {{ virtual_ipaddress {{ {vip} }} }}\n");
    let site = converted(&[&repeated(1, instance)]);
    assert_eq!(site.cluster.matches("[[vip]]").count(), PARTS as usize);
}

#[test]
fn many_peers() {
    let peers = repeated(2, |address| format!("{address}\n"));
    let site =
        converted(&[&format!("vrrp_instance a {{ virtual_ipaddress {{ 192.0.2.10 }}\nunicast_peer {{\n{peers}")]);
    assert!(site.nodes.len() < 100);
    assert_has(losses(&site), &["no [[member]] has this address"]);
}

#[test]
fn file_that_includes_itself_by_another_path_is_read_once() {
    let text = "include d/../f\ninclude d/../f\n";
    let calls = Cell::new(0);
    let include = |path: &Path| {
        calls.set(calls.get() + 1);
        Ok(vec![Source { path: path.to_owned(), text: text.to_owned() }])
    };
    let site = convert(&[Source { path: "f".into(), text: text.to_owned() }], &include, &|_| None, &[], KEY);
    assert_has(losses(&site), &["f:2: `include d/../f`: the files include each other"]);
    // Two lines, in the pass that looks for hosts and in that of the node.
    assert_eq!(calls.get(), 4);
}

#[test]
fn many_proxies_inherit_from_large_defaults() {
    let defaults = repeated(1, |address| format!("default-server weight 2\nhttp-check expect string {address}\n"));
    let proxies =
        repeated(1, |address| format!("listen {address}\nbind [::1:{address}]:80\nserver s [::2:{address}] check\n"));
    let site = converted(&[&format!("defaults\noption httpchk\n{defaults}{proxies}")]);
    assert_eq!(site.cluster.matches("weight = 2").count(), PARTS as usize);
}

#[test]
fn many_servers_with_one_name() {
    let servers = repeated(1, |address| format!("server s {address}:80\n"));
    let site = converted(&[&format!("listen a\nbind :80\n{servers}")]);
    assert_has(&site.cluster, &[&format!("name = \"s-{PARTS}\"")]);
}

#[test]
fn variable_that_doubles_itself_has_a_limit() {
    let site = converted(&[&format!("global\nsetenv A 12345678\n{}", "setenv A \"$A$A\"\n".repeat(100))]);
    assert_has(losses(&site), &["a word has more than"]);
}
