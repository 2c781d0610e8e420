//! Sets the wall clock of agents.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::UNIX_EPOCH;

use anyhow::{Context, Result, ensure};

use crate::harness::{Cluster, output_text};

/// A library that replaces the C library's wall clock functions. It adds an offset in seconds from a file.
const SHIM: &str = r#"
#define _GNU_SOURCE
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static volatile long *offset;

static __attribute__((constructor)) void begin(void) {
    int file = open(OFFSET, O_RDONLY | O_CLOEXEC);
    void *at = file < 0 ? MAP_FAILED : mmap(0, sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
    if (at != MAP_FAILED)
        offset = at;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int failed = syscall(SYS_clock_gettime, clock, now);
    if (!failed && offset && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        now->tv_sec += *offset;
    return failed;
}

int gettimeofday(struct timeval *now, void *zone) {
    int failed = syscall(SYS_gettimeofday, now, zone);
    if (!failed && offset)
        now->tv_sec += *offset;
    return failed;
}

time_t time(time_t *now) {
    struct timespec read;
    clock_gettime(CLOCK_REALTIME, &read);
    if (now)
        *now = read.tv_sec;
    return read.tv_sec;
}
"#;

const YEAR: i64 = 365 * 86_400;

/// Controls the wall clock of agents that start after its creation.
pub(crate) struct WallClock(File);

impl WallClock {
    pub(crate) fn of(cluster: &Cluster) -> Result<Self> {
        let (clock, library) = Self::build(cluster.lab.directory())?;
        cluster.lab.preload(&library)?;
        Ok(clock)
    }

    /// Returns a clock, and the library that its programs need in `LD_PRELOAD`.
    pub(crate) fn build(directory: &Path) -> Result<(Self, PathBuf)> {
        let path = |name: &str| directory.join(name);
        let source = path("clock.c");
        let library = path("clock.so");
        let offset = path("clock.offset");
        fs::write(&source, SHIM)?;
        let mut file = File::options().create(true).truncate(true).write(true).open(&offset)?;
        file.write_all(&0_i64.to_ne_bytes())?;
        let define = format!("-DOFFSET=\"{}\"", offset.display());
        // `cc` is installed, since it has linked these tests.
        let built = Command::new("cc").args(["-shared", "-fPIC", &define, "-o"]).arg(&library).arg(&source).output();
        let built = built.context("cannot run `cc`")?;
        ensure!(built.status.success(), "{}", output_text(&built));
        Ok((Self(file), library))
    }

    /// Sets it to a time in seconds since 1970, from which it runs on.
    pub(crate) fn set(&self, time: i64) -> Result<()> {
        let offset = time - UNIX_EPOCH.elapsed()?.as_secs() as i64;
        Ok(self.0.write_all_at(&offset.to_ne_bytes(), 0)?)
    }

    pub(crate) fn jump(&self, years: i64) -> Result<()> {
        Ok(self.0.write_all_at(&(years * YEAR).to_ne_bytes(), 0)?)
    }
}
