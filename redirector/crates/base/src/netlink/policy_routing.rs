//! Maintains a routing table, and rules that precede the kernel's rule for the table `local`. All functions block.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, parse_ip, parse_u32};
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleHeader, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use redirector_types::net::nftables::Family;
use redirector_types::net::route::{RouteTable, RouteTarget, RoutingRule};

use super::Error;
use super::connection::{delete_if_present, execute_blocking, ignore, query_blocking};
use super::route::or_empty;
use super::wire::{self, Message, Request};

/// Attributes of `linux/fib_rules.h`.
const FRA_IIFNAME: u16 = 3;
const FRA_PRIORITY: u16 = 6;
const FRA_FWMARK: u16 = 10;
const FRA_TABLE: u16 = 15;

/// A rule as the kernel has listed it.
struct ListedRule {
    rule: RoutingRule,
    /// The whole message, also with the selectors that [`RoutingRule`] lacks.
    body: Vec<u8>,
}

/// Makes `wanted` the first rules of a family, and deletes the other rules that `is_own` recognises.
///
/// The kernel puts a new rule behind those of the same priority, and the rule for the table `local` has priority 0. To
/// get in front of it, this function adds the wanted rules, adds copies of the host's rules behind them, and then
/// deletes the originals. So the table `local` is never without a rule.
pub fn keep_first_rules(
    family: Family,
    wanted: &[RoutingRule],
    is_own: impl Fn(&RoutingRule) -> bool,
) -> Result<(), Error> {
    let present = first_rules(family)?;
    let (own, foreign): (Vec<_>, Vec<_>) = present.iter().partition(|listed| is_own(&listed.rule));
    if own.len() == wanted.len() && present.iter().zip(wanted).all(|(listed, rule)| listed.rule == *rule) {
        return Ok(());
    }

    for rule in wanted {
        add_rule(wire::encode(&rule_message(rule, family)))?;
    }
    for (position, listed) in foreign.iter().enumerate() {
        // An interrupted call may have left a second copy.
        if !foreign[..position].iter().any(|earlier| earlier.body == listed.body) {
            add_rule(listed.body.clone())?;
        }
    }
    // A request deletes the first rule that has at least its selectors. In this order, that is the intended one.
    for listed in present {
        execute_blocking(&Request::raw("delete a routing rule", libc::RTM_DELRULE, 0, listed.body))?;
    }
    Ok(())
}

fn add_rule(body: Vec<u8>) -> Result<(), Error> {
    execute_blocking(&Request::raw("add a routing rule", libc::RTM_NEWRULE, NLM_F_CREATE, body))
}

/// Returns the rules with priority 0, in the order in which the kernel evaluates them.
fn first_rules(family: Family) -> Result<Vec<ListedRule>, Error> {
    let mut all = RuleMessage::default();
    all.header.family = address_family(family);
    let request = Request::dump("list routing rules", RouteNetlinkMessage::GetRule(all));
    // The kernel may lack IPv6.
    ignore(&[libc::EAFNOSUPPORT], or_empty(query_blocking(&request, parse_first_rule)))
}

fn parse_first_rule(message: Message<'_>) -> Option<ListedRule> {
    let (_, attributes) = message.split(RuleHeader::parse)?;
    let mut rule = RoutingRule::default();
    for attribute in attributes {
        match attribute.kind() {
            FRA_PRIORITY if parse_u32(attribute.value()).ok()? != 0 => return None,
            FRA_IIFNAME => rule.interface = Some(wire::text(&attribute)),
            FRA_FWMARK => rule.mark = parse_u32(attribute.value()).ok(),
            FRA_TABLE => rule.table = parse_u32(attribute.value()).ok()?,
            _ => {}
        }
    }
    // A dump omits priority 0. Add it, or the kernel would choose another one when the rule is added again.
    Some(ListedRule { rule, body: [message.body, &wire::encode(&RuleAttribute::Priority(0))].concat() })
}

fn rule_message(rule: &RoutingRule, family: Family) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = address_family(family);
    message.header.action = RuleAction::ToTable;
    message.attributes.extend([RuleAttribute::Priority(0), RuleAttribute::Table(rule.table)]);
    // systemd-networkd deletes unknown rules of all other protocols.
    message.attributes.push(RuleAttribute::Protocol(RouteProtocol::Kernel));
    message.attributes.extend(rule.interface.clone().map(RuleAttribute::Iifname));
    message.attributes.extend(rule.mark.map(RuleAttribute::FwMark));
    message
}

/// Adds and deletes routes until a table has exactly the `wanted` ones in a family.
pub fn sync_table(family: Family, table: u32, wanted: &RouteTable) -> Result<(), Error> {
    let request = Request::filtered_dump("list routes", RouteNetlinkMessage::GetRoute(in_table(family, table)));
    let mut present: RouteTable = or_empty(query_blocking(&request, parse_route))?.into_iter().collect();
    // A kernel without IPv6 lists the routes of the other families.
    present.retain(|(address, _), _| Family::of(*address) == family);

    // Add `throw` routes first. Otherwise a wider prefix would capture their packets for a moment.
    let mut missing: Vec<_> = wanted.iter().filter(|(prefix, target)| present.get(prefix) != Some(target)).collect();
    missing.sort_by_key(|(_, target)| **target != RouteTarget::Throw);
    for (prefix, target) in missing {
        execute_blocking(&Request::put("add a route", RouteNetlinkMessage::NewRoute(route(table, *prefix, *target))))?;
    }
    for (prefix, target) in present.into_iter().filter(|(prefix, _)| !wanted.contains_key(prefix)) {
        delete_if_present(&Request::new(
            "delete a route",
            RouteNetlinkMessage::DelRoute(route(table, prefix, target)),
        ))?;
    }
    Ok(())
}

fn in_table(family: Family, table: u32) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = address_family(family);
    route.attributes.push(RouteAttribute::Table(table));
    route
}

fn route(table: u32, (address, length): (IpAddr, u8), target: RouteTarget) -> RouteMessage {
    let mut route = in_table(Family::of(address), table);
    route.header.destination_prefix_length = length;
    route.header.protocol = RouteProtocol::Static;
    route.attributes.push(RouteAttribute::Destination(address.into()));
    match target {
        RouteTarget::Throw => route.header.kind = RouteType::Throw,
        RouteTarget::Interface { index, source } => {
            route.header.kind = RouteType::Unicast;
            route.header.scope = RouteScope::Link;
            route.attributes.push(RouteAttribute::Oif(index));
            route.attributes.extend(source.map(|source| RouteAttribute::PrefSource(source.into())));
        }
    }
    route
}

fn parse_route(message: Message<'_>) -> Option<((IpAddr, u8), RouteTarget)> {
    let (header, attributes) = message.split(RouteHeader::parse)?;
    let mut destination = None;
    let mut index = None;
    let mut source = None;
    for attribute in attributes {
        match attribute.kind() {
            libc::RTA_DST => destination = parse_ip(attribute.value()).ok(),
            libc::RTA_OIF => index = parse_u32(attribute.value()).ok(),
            libc::RTA_PREFSRC => source = parse_ip(attribute.value()).ok(),
            _ => {}
        }
    }
    let target = match header.kind {
        RouteType::Throw => RouteTarget::Throw,
        _ => RouteTarget::Interface { index: index?, source },
    };
    Some(((destination?, header.destination_prefix_length), target))
}

fn address_family(family: Family) -> AddressFamily {
    match family {
        Family::V4 => AddressFamily::Inet,
        Family::V6 => AddressFamily::Inet6,
    }
}
