//! Unmodified SQLite and Redis in the replicated directory, while their hosts lose power at random moments.
//!
//! Each database increments a counter. A lost write shows as a value that is acknowledged twice.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Result, ensure};
use fixtures::random::Random;
use lab::testbed::{GroupOptions, GroupSite};
use parking_lot::Mutex;
use xtask::step;

use crate::harness::wait_until;
use crate::standby::files::{ensure_equal_copies, mount, plain};
use crate::standby::{heal, with_site};

const REDIS_PORT: u16 = 6379;

/// Each host dies once, and the first one again after its resync.
const DEATHS: usize = 3;

/// Time limit for the client of Redis.
const LONGEST_RUN: Duration = Duration::from_secs(300);

/// SQLite prints each row's id after its commit, until the file `stop` exists. Redis rewrites its log often.
fn start(site: &GroupSite, node: &str) -> Result<()> {
    let lab = site.lab.directory().display();
    let directory = mount(site, node).display().to_string();
    let script = format!(
        "cd {directory}; sqlite3 db 'create table if not exists t (id integer primary key, data)' || exit
         while test ! -e {lab}/stop; do echo 'insert into t (data) values (randomblob(3000)); select max(id) from t;'; sleep 0.01; done |
             sqlite3 -bail db >>{lab}/sqlite-acknowledged && touch {lab}/stopped &
         exec redis-server --protected-mode no --loglevel warning --save '' --appendonly yes --appendfsync always \
             --auto-aof-rewrite-min-size 4kb"
    );
    site.supervise(node, &["--directory", &directory], &["sh", "-c", &script]).map(drop)
}

/// Increments the counter over one connection, until that fails.
fn increment(target: SocketAddr, acknowledged: &Mutex<Vec<u64>>, stop: &AtomicBool) -> Result<()> {
    let mut stream = BufReader::new(TcpStream::connect_timeout(&target, Duration::from_millis(500))?);
    stream.get_ref().set_read_timeout(Some(Duration::from_secs(1)))?;
    while !stop.load(Ordering::Relaxed) {
        let mut reply = String::new();
        stream.get_mut().write_all(b"INCR counter\r\n")?;
        stream.read_line(&mut reply)?;
        let value = reply.trim().trim_start_matches(':').parse()?;
        acknowledged.lock().push(value);
        thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}

fn sqlite_acknowledged(site: &GroupSite) -> Result<Vec<u64>> {
    let text = fs::read_to_string(site.lab.directory().join("sqlite-acknowledged")).unwrap_or_default();
    Ok(text.lines().map(str::parse).collect::<Result<_, _>>()?)
}

fn kill_hosts(site: &GroupSite, redis: &Mutex<Vec<u64>>) -> Result<String> {
    let mut random = Random::new(std::process::id().into());
    let counts = || anyhow::Ok([sqlite_acknowledged(site)?.len(), redis.lock().len()]);
    let mut left = DEATHS;
    loop {
        let (active, token) = heal(site, |node| start(site, node))?;
        let before = counts()?;
        wait_until("both databases write", || Ok(counts()?.iter().zip(before).all(|(now, before)| *now > before + 5)))?;
        if left == 0 {
            return Ok(active);
        }
        thread::sleep(Duration::from_millis(random.number() % 500));
        site.lab.cut_power(&active)?;
        site.wait_until_active(GroupSite::other(&active), token)?;
        left -= 1;
    }
}

#[test]
fn sqlite_and_redis_lose_no_write_when_their_hosts_die() -> Result<()> {
    with_site("deaths", GroupOptions { tcp_port: Some(REDIS_PORT), ..GroupOptions::default() }, |site| {
        let redis = Mutex::default();
        let stop = AtomicBool::new(false);
        let began = Instant::now();
        let client = || {
            while !stop.load(Ordering::Relaxed) && began.elapsed() < LONGEST_RUN {
                // Each death ends a connection.
                let _ = increment(site.target, &redis, &stop);
                thread::sleep(Duration::from_millis(50));
            }
        };
        let active = thread::scope(|scope| {
            scope.spawn(|| site.lab.client().run(client));
            let active = kill_hosts(site, &redis);
            stop.store(true, Ordering::Relaxed);
            active
        })?;
        site.lab.write_file("stop", "")?;
        // With a slow disk, hundreds of statements still wait in SQLite's pipe.
        let has_stopped = || site.lab.directory().join("stopped").exists();
        while !has_stopped() {
            let before = sqlite_acknowledged(site)?.len();
            wait_until("SQLite writes or stops", || Ok(has_stopped() || sqlite_acknowledged(site)?.len() > before))?;
        }
        let sqlite = sqlite_acknowledged(site)?;
        let redis = redis.into_inner();
        for (name, values) in [("SQLite", &sqlite), ("Redis", &redis)] {
            let lost = values.windows(2).find(|pair| pair[0] >= pair[1]);
            ensure!(lost.is_none(), "{name} has lost an acknowledged write: {lost:?}");
            println!("{name}: {} acknowledged writes, {DEATHS} deaths, none lost", values.len());
        }
        // Redis may still rewrite its log.
        wait_until("the copies are equal", || Ok(ensure_equal_copies(site).is_ok()))?;
        site.supervisor(GroupSite::other(&active))?.kill()?;
        let copy = plain(site, GroupSite::other(&active));
        let query = "pragma integrity_check; select count(*) from t";
        let checked = step::read(Command::new("sqlite3").arg(copy.join("db")).arg(query))?;
        ensure!(checked.split_whitespace().eq(["ok", &sqlite[sqlite.len() - 1].to_string()]), "{checked}");
        step::read(Command::new("redis-check-aof").arg(copy.join("appendonlydir/appendonly.aof.manifest"))).map(drop)
    })
}
