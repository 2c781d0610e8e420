//! Connects a supervised application to this host: its probe, its sockets, and what happens when it keeps failing.
//!
//! [`redirector_standby::Application`] runs the application in both cases:
//!
//! | module | the application is active | if it keeps failing |
//! |---|---|---|
//! | [`alone`] | always | its node drains, or the nodes' probes find its backend's port closed |
//! | [`group`] | while it has the lease | a standby takes over |

pub(crate) mod alone;
pub(crate) mod group;
mod health_endpoint;
pub(crate) mod liveness_check;
pub(crate) mod node_drain;

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

/// Creates `RUN_DIR-KIND/NAME` for an application's sockets. The application's user may not enter `RUN_DIR` itself.
pub(crate) fn socket_directory(run_dir: &Path, kind: &str, name: &str) -> io::Result<PathBuf> {
    let mut parent = run_dir.components().as_path().as_os_str().to_owned();
    parent.push(format!("-{kind}"));
    let directory = Path::new(&parent).join(name);
    fs::create_dir_all(&directory)?;
    directory.ancestors().take(2).try_for_each(|path| fs::set_permissions(path, Permissions::from_mode(0o711)))?;
    Ok(directory)
}
