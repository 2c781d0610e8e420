//! A PID namespace for an application. One signal ends all its processes, also those that have left their group.
//!
//! The namespace's init process is `cat`, which blocks on a pipe. So the application is not PID 1: it is an ordinary
//! child of the caller, and signals have their usual effect on it. This needs `CAP_SYS_ADMIN`.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::{fs, io};

use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};

use crate::process::kill_with_parent;
use crate::{namespace, worker};

/// A PID namespace with its own `/proc`. The kernel kills its processes when this is dropped, or this process ends.
#[derive(Debug)]
pub struct Sandbox {
    init: Child,
    commands: Sender<Command>,
    children: Receiver<io::Result<Child>>,
}

impl Sandbox {
    /// Creates a sandbox that contains only its init process.
    pub fn new() -> io::Result<Self> {
        let (commands, waiting) = channel::<Command>();
        let (started, children) = channel();
        // Namespaces belong to a thread, so one thread starts all processes.
        worker::spawn("sandbox", move || {
            // Sending fails only if the sandbox has been dropped.
            let _ = started.send(start_init());
            for mut command in waiting {
                let _ = started.send(command.spawn());
            }
        })?;
        let init = children.recv().map_err(io::Error::other)??;
        Ok(Self { init, commands, children })
    }

    /// Starts a command in the sandbox. The caller must wait for the child.
    pub fn spawn(&self, command: Command) -> io::Result<Child> {
        self.commands.send(command).map_err(|_| io::Error::other("the sandbox thread has exited"))?;
        self.children.recv().map_err(io::Error::other)?
    }

    /// Kills the init process, upon which the kernel kills all other processes of the namespace.
    pub fn kill(&mut self) {
        // The init process may have ended already.
        let _ = self.init.kill();
    }

    /// Returns whether the sandbox has a process besides its init process.
    pub fn has_processes(&self) -> bool {
        // Read the sandbox's own /proc: the host's may list thousands of processes.
        let entries = fs::read_dir(format!("/proc/{}/root/proc", self.init.id())).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()).any(|id| id != 1)
    }

    /// Returns whether all its processes have ended, and the caller has waited for its children.
    pub fn has_ended(&mut self) -> bool {
        !matches!(self.init.try_wait(), Ok(None))
    }
}

fn start_init() -> io::Result<Child> {
    namespace::create_mounts()?;
    // Mounts of the host still arrive here, and the new /proc does not reach the host.
    mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    namespace::create_processes()?;
    let mut init = Command::new("cat");
    init.stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0);
    // EOF on the pipe is not enough: the pipe stays open while a thread of the killed parent hangs on a dead disk.
    kill_with_parent(&mut init);
    // SAFETY: between fork and exec, the closure makes two system calls and allocates nothing.
    unsafe {
        init.pre_exec(|| {
            // With SIGCHLD ignored, the kernel reaps the orphans that the init process adopts.
            libc::signal(libc::SIGCHLD, libc::SIG_IGN);
            Ok(mount(c"proc", c"/proc", c"proc", MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC, None)?)
        })
    };
    init.spawn()
}
