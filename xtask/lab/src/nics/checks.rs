//! What the product must do with each NIC.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::{Context as _, Result, bail, ensure};
use xtask::step;

use super::testbed::{MTU, TAGGED, Testbed, WAYS};
use super::{Mode, Native, Nic};
use crate::testbed::Host;
use crate::traffic::{fetch, upload};

/// Time limit until requests are served, and for each request.
const SERVED_TIMEOUT: Duration = Duration::from_secs(180);
/// Time after which an unanswered request is sent again.
const RETRY: Duration = Duration::from_secs(3);
/// Requests for each way. They use all queues of a NIC.
const REQUESTS: usize = 16;
/// Size of an upload, which fills many packets.
const UPLOAD_BYTES: usize = 200_000;

const JUMBO_MTU: u32 = 9000;
const CLIENT_MTU: u32 = 1500;
/// Bytes that a tunnel adds to a packet.
const TUNNEL_BYTES: u32 = 20;

/// Result of the tests with one pair of NICs in one mode.
pub(super) struct Outcome {
    pub(super) nics: String,
    pub(super) mode: Mode,
    /// What was tested successfully.
    pub(super) result: Result<String>,
    pub(super) elapsed: Duration,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let result = self.result.as_deref().unwrap_or("FAILED");
        write!(f, "{:<28}{:<9}{:>5.0} s  {result}", self.nics, self.mode.name(), self.elapsed.as_secs_f32())
    }
}

impl Outcome {
    pub(super) fn failure(&self) -> Option<String> {
        self.result.as_ref().err().map(|error| format!("{}, {}: {error:#}", self.nics, self.mode.name()))
    }
}

/// Runs the product in one mode, and removes it. Returns what has worked.
pub(super) fn check_mode(testbed: &mut Testbed, nics: &[Nic; 2], mode: Mode) -> Result<String> {
    let native = nics.iter().map(|nic| nic.native).min().unwrap_or(Native::Missing);
    let before = settings(testbed)?;
    if (mode, native) == (Mode::Native, Native::Missing) {
        ensure_rejected(testbed, &before)?;
        return Ok("refused, as the driver has none".to_owned());
    }
    testbed.run(&format!("start {}", mode.name()))?;
    ensure_served(testbed).context("after the start")?;
    testbed.run("ip link set eth0 down && ip link set eth1 down && ip link set eth0 up && ip link set eth1 up")?;
    ensure_served(testbed).context("after the NICs were down and up")?;

    let rejects_jumbo = (mode, native) == (Mode::Native, Native::ShortFrames);
    let has_jumbo = nics.iter().all(|nic| nic.has_jumbo);
    if has_jumbo && !rejects_jumbo {
        ensure_jumbo_served(testbed, mode).with_context(|| format!("with MTU {JUMBO_MTU}"))?;
    }
    let output = testbed.run("stop && redirector unload")?;
    let restored = output.lines().filter_map(|line| line.split_once(" is on again"));
    let mut restored: Vec<_> = restored.map(|(offload, _)| offload.to_owned()).collect();
    restored.sort();
    ensure_clean(testbed, &before).context("after `unload`")?;
    if rejects_jumbo {
        testbed.set_mtu(JUMBO_MTU)?;
        let before = settings(testbed)?;
        ensure_rejected(testbed, &before).with_context(|| format!("with MTU {JUMBO_MTU}"))?;
        testbed.set_mtu(MTU)?;
    }
    let jumbo = match (rejects_jumbo, has_jumbo) {
        (true, _) => "refuses",
        (false, true) => "also with",
        (false, false) => "not tried with",
    };
    Ok(format!("works, {jumbo} MTU {JUMBO_MTU}; offloads on again after unload: {restored:?}"))
}

/// Sends requests by all ways, after the first ones have succeeded.
fn ensure_served(testbed: &Testbed) -> Result<()> {
    let client = testbed.client();
    for way in &WAYS {
        let target = way.target();
        ensure_answered(testbed, &client, target).and_then(|()| ensure_uploaded(&client, target)).context(way.name)?;
    }
    ensure_answered(testbed, &testbed.tagged_client()?, TAGGED.target()).context(TAGGED.name)?;
    // The NIC itself sends the reset.
    let unserved = SocketAddr::new(WAYS[0].target().ip(), 4);
    let rejected = client.run(|| TcpStream::connect_timeout(&unserved, SERVED_TIMEOUT))?;
    let rejected = rejected.err().map(|error| error.kind());
    ensure!(rejected == Some(ErrorKind::ConnectionRefused), "a port without a service is not rejected: {rejected:?}");
    Ok(())
}

pub(super) fn ensure_uploaded(client: &Host, target: SocketAddr) -> Result<()> {
    client.run(|| upload(target, &"x".repeat(UPLOAD_BYTES), SERVED_TIMEOUT))?.map(drop)
}

pub(super) fn ensure_answered(testbed: &Testbed, client: &Host, target: SocketAddr) -> Result<()> {
    let request = |timeout| client.run(|| fetch(target, "/", None, timeout))?.map(drop);
    let deadline = Instant::now() + SERVED_TIMEOUT;
    while let Err(error) = request(RETRY) {
        ensure!(testbed.is_up(), "the machine has halted");
        if Instant::now() > deadline {
            return Err(error);
        }
        thread::sleep(Duration::from_millis(100));
    }
    (0..REQUESTS).try_for_each(|_| request(SERVED_TIMEOUT))
}

/// Sends long packets by all ways. Those that do not fit into the tunnel get an ICMP message.
fn ensure_jumbo_served(testbed: &mut Testbed, mode: Mode) -> Result<()> {
    testbed.set_mtu(JUMBO_MTU)?;
    // The agent reads the MTU when it starts.
    testbed.run(&format!("stop && start {}", mode.name()))?;
    let client = testbed.client();
    client.ip(&[format!("link set eth0 mtu {JUMBO_MTU}"), "route flush cache".to_owned()])?;
    ensure_served(testbed)?;
    for way in &WAYS {
        let reported = reported_mtu(&client, way.target())?;
        let expected = way.is_tunnel().then(|| (JUMBO_MTU - TUNNEL_BYTES).to_string());
        ensure!(reported == expected, "{}: ICMP reported the MTU {reported:?}, expected {expected:?}", way.name);
    }
    client.ip(&[format!("link set eth0 mtu {CLIENT_MTU}")])?;
    testbed.set_mtu(MTU)
}

/// Returns the MTU that ICMP messages have reported to a client.
fn reported_mtu(client: &Host, target: SocketAddr) -> Result<Option<String>> {
    let route = step::read(client.command("ip").args(["route", "get", &target.ip().to_string()]))?;
    let mut words = route.split_whitespace().skip_while(|word| *word != "mtu");
    Ok(words.nth(1).map(str::to_owned))
}

/// Checks that native mode is rejected with a reason, and that nothing changes.
fn ensure_rejected(testbed: &mut Testbed, before: &str) -> Result<()> {
    let Err(error) = testbed.run("redirector load --mode native") else { bail!("native mode was not refused") };
    let text = format!("{error:#}");
    ensure!(text.contains("cannot attach to eth") && text.contains("in native mode"), "the reason is missing: {text}");
    ensure_clean(testbed, before)
}

/// Checks that no program is attached, all offloads are as before, and the kernel has reported no fault.
pub(super) fn ensure_clean(testbed: &mut Testbed, before: &str) -> Result<()> {
    let links = testbed.run("ip link show")?;
    ensure!(!links.contains("xdp"), "a program is still attached:\n{links}");
    testbed.run("[ ! -e /sys/fs/bpf/redirector ]").context("pins remain")?;
    let after = settings(testbed)?;
    let changed: Vec<_> = before.lines().zip(after.lines()).filter(|(before, after)| before != after).collect();
    ensure!(changed.is_empty(), "settings differ from before: {changed:?}");
    let faults = testbed.run("busybox dmesg | busybox grep -E 'BUG:|Bad page|WARNING:|Oops' || true")?;
    ensure!(faults.is_empty(), "the kernel reports: {faults}");
    Ok(())
}

/// Returns all offloads of both NICs.
pub(super) fn settings(testbed: &mut Testbed) -> Result<String> {
    testbed.run("ethtool -k eth0 && ethtool -k eth1")
}
