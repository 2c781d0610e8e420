//! Source NAT: backends that know nothing about the nodes.

mod addresses;
mod nginx;
mod packets;
mod ports;
mod postgres;
mod reboot;
mod site;

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, bail, ensure};
use lab::testbed::{Role, source_addresses, vip4};
use lab::traffic::{HTTP_PORT, KeptConnection};

use crate::harness::consensus::wait_until_redundant;
use crate::harness::examples::SiteFiles;
use crate::harness::flows::is_in_sync;
use crate::harness::vips::wait_for_holder;
use crate::harness::{Cluster, REPLY_TIMEOUT, WAIT_TIMEOUT, wait_until};

/// Reads an example, with the lab's addresses.
fn example(name: &str) -> Result<SiteFiles> {
    Ok(SiteFiles::example(name)?.with_lab_addresses().with_addresses(&[
        ("192.0.2.101", source_addresses(1)[0]),
        ("192.0.2.102", source_addresses(2)[0]),
        ("192.0.2.103", source_addresses(3)[0]),
        ("198.51.100.21", Role::Backend(1).addresses_behind_router()[0]),
        ("198.51.100.22", Role::Backend(2).addresses_behind_router()[0]),
    ]))
}

/// Asks the server for the address and port of its client.
fn ask_for_client(connection: &mut KeptConnection) -> Result<SocketAddr> {
    connection.send()?;
    connection.receive(WAIT_TIMEOUT)?;
    connection.seen_source.context("the response names no client")
}

/// A connection, with the source that its server saw first.
struct Translated {
    connection: KeptConnection,
    source: SocketAddr,
}

/// Opens connections until `count` of them have this source address, and closes the others. Waits for their copies.
/// The address must be one of the VIP's holder.
fn open_through(cluster: &Cluster, address: IpAddr, count: usize) -> Result<Vec<Translated>> {
    let open = cluster.lab.client().run(|| {
        let mut open = Vec::new();
        for number in 0..20 * count {
            let mut connection = KeptConnection::open(&[(vip4(1), HTTP_PORT).into()], number, REPLY_TIMEOUT)?;
            let source = ask_for_client(&mut connection)?;
            if source.ip() == address {
                open.push(Translated { connection, source });
            }
            if open.len() == count {
                return Ok(open);
            }
        }
        bail!("only {} connections came from {address}", open.len())
    })??;

    let node = wait_for_holder(cluster, address)?;
    wait_until_redundant(cluster)?;
    wait_until("the peers have all copies", || is_in_sync(cluster, &node, &cluster.lab.nodes()))?;
    Ok(open)
}

fn ensure_unbroken(open: &mut [Translated]) -> Result<()> {
    for (number, Translated { connection, source }) in open.iter_mut().enumerate() {
        let seen = ask_for_client(connection).with_context(|| format!("connection {number} from {source} broke"))?;
        ensure!(seen == *source, "the connection from {source} got the response for {seen}");
    }
    Ok(())
}
