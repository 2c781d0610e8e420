//! Reads the policies of the host's own firewall. `iptables` keeps its rules in nftables too, unless it is the legacy one.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_DUMP, parse_u32_be};
use netlink_sys::protocols::NETLINK_NETFILTER;

use crate::netlink::Error;
use crate::netlink::connection::query_blocking_in;
use crate::netlink::wire::{self, Message, Request};

const NFTA_TABLE: u16 = 1;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_CHAIN_POLICY: u16 = 5;
const NFTA_HOOK_HOOKNUM: u16 = 1;
/// Length of `struct nfgenmsg`.
const HEADER_BYTES: usize = 4;

/// Returns a forward chain that probably drops the packets of `address`: its policy is `drop`, and no rule of its table
/// mentions the address. The result has the syntax of `nft`, such as `ip filter FORWARD`.
pub fn dropping_forward_chain(address: IpAddr) -> Result<Option<String>, Error> {
    let (own_family, octets) = match address {
        IpAddr::V4(address) => ((libc::NFPROTO_IPV4, "ip"), address.octets().to_vec()),
        IpAddr::V6(address) => ((libc::NFPROTO_IPV6, "ip6"), address.octets().to_vec()),
    };
    for (family, family_name) in [own_family, (libc::NFPROTO_INET, "inet")] {
        for (table, chain) in list(libc::NFT_MSG_GETCHAIN, family, dropping_chain)? {
            if !list(libc::NFT_MSG_GETRULE, family, |rule| table_if_mentions(rule, &octets))?.contains(&table) {
                return Ok(Some(format!("{family_name} {table} {chain}")));
            }
        }
    }
    Ok(None)
}

fn list<T>(command: i32, family: i32, parse: impl Fn(Message<'_>) -> Option<T>) -> Result<Vec<T>, Error> {
    let kind = (libc::NFNL_SUBSYS_NFTABLES << 8 | command) as u16;
    let request = Request::raw("read the firewall", kind, NLM_F_DUMP, vec![family as u8, 0, 0, 0]);
    query_blocking_in(NETLINK_NETFILTER, &request, parse)
}

/// Returns the table and the name of a chain that drops forwarded packets by default.
fn dropping_chain(chain: Message<'_>) -> Option<(String, String)> {
    let attributes = chain.body.get(HEADER_BYTES..)?;
    let hook = number(wire::attribute(attributes, NFTA_CHAIN_HOOK)?.value(), NFTA_HOOK_HOOKNUM)?;
    if hook != libc::NF_INET_FORWARD || number(attributes, NFTA_CHAIN_POLICY)? != libc::NF_DROP {
        return None;
    }
    Some((text(chain, NFTA_TABLE)?, text(chain, NFTA_CHAIN_NAME)?))
}

/// Returns the table of a rule that contains these bytes. A search is enough, and saves decoding its expressions.
fn table_if_mentions(rule: Message<'_>, address: &[u8]) -> Option<String> {
    let has_address = rule.body.windows(address.len()).any(|bytes| bytes == address);
    text(rule, NFTA_TABLE).filter(|_| has_address)
}

fn number(attributes: &[u8], kind: u16) -> Option<i32> {
    parse_u32_be(wire::attribute(attributes, kind)?.value()).ok().map(u32::cast_signed)
}

fn text(message: Message<'_>, kind: u16) -> Option<String> {
    Some(wire::text(&wire::attribute(message.body.get(HEADER_BYTES..)?, kind)?))
}
