//! Commands in a booted machine, over its second serial port.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

/// End of a machine's script that executes the commands of a [`Shell`]. Functions of the script can be called.
pub(crate) const SERVE: &str = r#"
{
    busybox stty raw -echo
    status=0
    while printf '\nEND%s\n' $status; read -r line; do
        eval "$line" </dev/null
        status=$?
    done
} </dev/ttyS1 >/dev/ttyS1 2>&1
"#;

/// Start of the line behind a command's output. The exit status follows.
const END: &str = "END";

/// Time until the emulator listens.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);

/// A connection to a machine that runs [`SERVE`].
pub(crate) struct Shell {
    port: BufReader<UnixStream>,
}

impl Shell {
    /// Returns the emulator's arguments for the serial port. The machine boots when [`Shell::connect`] has connected.
    pub(crate) fn device(socket: &Path) -> [String; 2] {
        ["-serial".to_owned(), format!("unix:{},server=on,wait=on", socket.display())]
    }

    /// Connects, and waits until the machine has booted. `timeout` is the time limit for that, and for each command.
    pub(crate) fn connect(socket: &Path, timeout: Duration) -> Result<Self> {
        let deadline = Instant::now() + START_TIMEOUT;
        let port = loop {
            match UnixStream::connect(socket) {
                Ok(port) => break port,
                Err(_) if Instant::now() < deadline => thread::sleep(POLL),
                Err(error) => return Err(error).context("the emulator does not listen"),
            }
        };
        port.set_read_timeout(Some(timeout))?;
        let mut shell = Self { port: BufReader::new(port) };
        shell.read_reply().context("the machine does not boot")?;
        Ok(shell)
    }

    /// Runs a command and returns its output, with that to standard error. If its exit status is not 0, the error
    /// contains the output.
    pub(crate) fn run(&mut self, command: &str) -> Result<String> {
        ensure!(!command.contains('\n'), "a command is a single line");
        let sent = self.port.get_mut().write_all(format!("{command}\n").as_bytes());
        let reply = sent.map_err(Into::into).and_then(|()| self.read_reply());
        let (status, output) = reply.with_context(|| format!("the machine does not finish `{command}`"))?;
        ensure!(status == "0", "`{command}` in the machine failed with status {status}:\n{output}");
        Ok(output)
    }

    fn read_reply(&mut self) -> Result<(String, String)> {
        let mut output = String::new();
        loop {
            let mut line = Vec::new();
            if self.port.read_until(b'\n', &mut line)? == 0 {
                bail!("it has halted");
            }
            let line = String::from_utf8_lossy(&line);
            match line.trim_end().strip_prefix(END) {
                Some(status) => return Ok((status.to_owned(), output.trim().to_owned())),
                None => output.push_str(&line),
            }
        }
    }
}
