//! A backend's packet reaches only the client whose flow it belongs to, also with hostile clients.
//! All timeouts are the defaults.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::testbed::{Lab, Place, vip4};
use xtask::step;

use super::servers::PRIVATE;
use super::site::{self, Service, advertised, ipv4_member, vip};
use super::stranger::{Numbers, Stranger, crowd};
use crate::harness::backends::{TRY, wait_for_state};
use crate::harness::examples::wait_until_all_is_well;
use crate::harness::raw_frames::ACK;
use crate::harness::{REPLY_TIMEOUT, wait_for, wait_until};

const REDIS_PORT: u16 = 6379;

const PASSWORD: &str = "sesame";

/// Clients with private data.
const CLIENTS: usize = 100;

/// Flows of a flood: over twice the ports of a source address.
const FLOOD_FLOWS: usize = 140_000;

/// A flood that has reached its backend with fewer flows proves nothing. A node that has just booted has 4,096 ports.
const FLOOD_FLOWS_MIN: usize = 2_000;

#[test]
fn scan_takes_over_no_session_after_an_outage() -> Result<()> {
    let mut text =
        ipv4_member(1) + &advertised(vip4(1), "arp") + &Service::behind_router("tcp", 2, REDIS_PORT).tables();
    // In panic mode, the only backend would keep its connections.
    text += "[pool.health]\npanic_threshold = 0\n";
    let cluster = site::build("snatiso", 1, text)?;
    let lab = &cluster.lab;
    lab.move_backends_behind_router()?;
    let mut redis = lab.host("b2")?.command("redis-server");
    redis.args(["--requirepass", PASSWORD, "--save", "", "--dir"]).arg(lab.directory());
    lab.start_server("b2", "redis", redis, REDIS_PORT)?;
    lab.start_agents()?;
    wait_until_all_is_well(lab)?;
    // A node ignores the silence of a host that has never responded.
    wait_for_state(&cluster, "only", "alive")?;

    reset_clients_by_outage(lab)?;
    scan_reads_nothing(lab)?;
    wait_for("Redis has no sessions", || count_sessions(lab), |count| *count == 0).map(drop)
}

/// A connection to Redis.
struct Session(BufReader<TcpStream>);

impl Session {
    /// Connects, and sends the password.
    fn open(timeout: Duration) -> Result<Self> {
        let mut session = Self(BufReader::new(TcpStream::connect_timeout(&vip(REDIS_PORT), timeout)?));
        let response = session.ask(&format!("AUTH {PASSWORD}"), timeout)?;
        ensure!(response == "+OK", "Redis responds `{response}` to its password");
        Ok(session)
    }

    /// Sends a command, and returns the first line of the response.
    fn ask(&mut self, command: &str, timeout: Duration) -> io::Result<String> {
        self.0.get_ref().set_read_timeout(Some(timeout))?;
        self.0.get_ref().write_all(format!("{command}\r\n").as_bytes())?;
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        Ok(line.trim_end().to_owned())
    }
}

/// Opens sessions that store private data.
fn log_in(lab: &Lab) -> Result<Vec<Session>> {
    let open = |_| {
        let mut session = Session::open(REPLY_TIMEOUT)?;
        session.ask(&format!("SET key {PRIVATE}"), REPLY_TIMEOUT)?;
        Ok(session)
    };
    lab.client().run(|| (0..CLIENTS).map(open).collect())?
}

/// Scans with SYNs. An open connection answers a SYN with a plain ACK (RFC 5961, section 4.2), which has the numbers
/// that the stranger needs to continue it.
fn scan_reads_nothing(lab: &Lab) -> Result<()> {
    let mut stranger = Stranger::new(lab, REDIS_PORT)?;
    let mut accepted = 0;
    let mut plain_acks = 0;
    stranger.flood_with_syns(crowd(FLOOD_FLOWS), |stranger, source, segment| {
        accepted += usize::from(segment.syn());
        if segment.syn() || segment.rst() || !segment.payload().is_empty() {
            return Ok(());
        }
        plain_acks += 1;
        stranger.send_segment(source, ACK, Numbers::following(segment), b"GET key\r\n")
    })?;

    let leaks = stranger.leaks;
    let figures = format!(
        "{FLOOD_FLOWS} SYNs got {accepted} SYN-ACKs, {plain_acks} plain ACKs, and {leaks} segments with private data"
    );
    ensure!(leaks == 0 && plain_acks == 0 && accepted >= FLOOD_FLOWS_MIN, "{figures}");
    println!("{figures}");
    Ok(())
}

/// Cuts b2 off until the node has reset all its clients. Redis notices nothing, and keeps their sessions.
fn reset_clients_by_outage(lab: &Lab) -> Result<()> {
    let mut sessions = log_in(lab)?;
    let link: Place = "b2".parse().map_err(anyhow::Error::msg)?;
    let cut = lab.cut(&link)?;
    let is_waiting = |session: &mut Session| {
        session.ask("PING", Duration::from_millis(1)).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    };
    let reset = wait_until("all clients are reset", || {
        sessions.retain_mut(is_waiting);
        Ok(sessions.is_empty())
    });
    println!("after {:.1?} without its clients, Redis has {} sessions", cut.elapsed(), count_sessions(lab)?);
    lab.repair(&link)?;
    reset?;
    wait_until("Redis is back", || lab.client().run(|| Session::open(TRY).is_ok()))
}

/// Returns the number of connections to the Redis on b2.
fn count_sessions(lab: &Lab) -> Result<usize> {
    let mut ss = lab.host("b2")?.command("ss");
    Ok(step::read(ss.args(["-Htn", "state", "established", &format!("sport = :{REDIS_PORT}")]))?.lines().count())
}
