//! Does what a router with BGP and BFD does: sends flows to the nodes that respond and announce the VIPs.

use std::io::ErrorKind;
use std::net::TcpStream;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::Result;
use xtask::step;

use crate::testbed::{Fabric, Lab, Role, VIPS4, VIPS6};

const INTERVAL: Duration = Duration::from_millis(200);
/// A node is gone after this many tries of this length.
const TRIES: u32 = 3;
const TRY: Duration = Duration::from_millis(70);

/// The port at which the router asks whether a node is alive.
pub(super) const BGP_PORT: u16 = 179;

/// The kernel's table in which agents put their routes.
pub(super) const TABLE: &str = "201";

/// The router's thread. Dropping it ends the thread.
pub(super) struct Router(Option<(Sender<()>, JoinHandle<()>)>);

impl Router {
    pub(super) fn start(lab: &Lab) -> Result<Self> {
        let own = Lab::open(&lab.topology().name)?;
        let (stop, stopped) = mpsc::channel();
        let run = move || {
            let mut used = Vec::new();
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Err(error) = update(&own, &mut used) {
                    eprintln!("the router cannot change its routes: {error:#}");
                }
            }
        };
        Ok(Self(Some((stop, lab.client().run(|| thread::spawn(run))?))))
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

fn update(lab: &Lab, used: &mut Vec<String>) -> Result<()> {
    let mut ready = Vec::new();
    for (number, node) in (1..).zip(lab.nodes()) {
        // A live host refuses the connection.
        let ask = |_| TcpStream::connect_timeout(&(Role::Node(number).v4(), BGP_PORT).into(), TRY).err();
        let responds = (0..TRIES).filter_map(ask).any(|error| error.kind() == ErrorKind::ConnectionRefused);
        if responds && announces(lab, &node)? {
            ready.push(node);
        }
    }
    if ready == *used {
        return Ok(());
    }
    let router = if lab.topology().fabric == Fabric::Routed { lab.host("r1")? } else { lab.client() };
    for vips in [VIPS4, VIPS6] {
        if ready.is_empty() {
            router.ip(&[format!("route replace blackhole {vips}")])?
        } else {
            lab.steer(vips, &ready.iter().map(String::as_str).collect::<Vec<_>>())?
        }
    }
    *used = ready;
    Ok(())
}

/// Returns whether a node has routes to IPv4 VIPs.
pub(super) fn announces(lab: &Lab, node: &str) -> Result<bool> {
    let routes = step::read(lab.host(node)?.command("ip").args(["route", "show", "table", TABLE]));
    // `ip` fails if the table has never had a route.
    Ok(routes.is_ok_and(|routes| !routes.is_empty()))
}
