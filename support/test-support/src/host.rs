//! Host resources for servers: folders, ports and the user account.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use anyhow::Context;
use rustix::process::{Resource, getrlimit, setrlimit};
use uuid::Uuid;

use crate::reaper::Folder;

/// The folder of the running build's profile, such as `target/debug`. With cargo's setting
/// `build.build-dir`, a test runs from that directory, and gets the profile's folder there.
pub fn build_folder() -> anyhow::Result<PathBuf> {
    let executable = std::env::current_exe()?;
    // Cargo keeps a test program several levels further down, and does not promise how many. It always
    // creates `examples` in the target directory, and `incremental` in the build directory. Its lock
    // files would not do, because it writes none on NFS.
    let folder = executable
        .ancestors()
        .find(|folder| folder.join("examples").is_dir() || folder.join("incremental").is_dir())
        .context("this program does not run from cargo's target or build directory")?;
    Ok(folder.to_owned())
}

/// The build's `target` folder.
pub fn target_folder() -> anyhow::Result<PathBuf> {
    Ok(build_folder()?
        .parent()
        .context("the build has no target folder")?
        .to_owned())
}

/// The folder for downloads and logs, which outlive the process.
pub fn cache_folder() -> anyhow::Result<PathBuf> {
    let folder = target_folder()?.join("e2e");
    std::fs::create_dir_all(&folder)?;
    // With any umask, because servers that run as another user must pass through.
    std::fs::set_permissions(&folder, PermissionsExt::from_mode(0o755))?;
    Ok(folder)
}

/// Creates a temporary folder owned by the server user.
pub fn private_folder(purpose: &str) -> anyhow::Result<Folder> {
    let name = format!("{purpose}-{}", Uuid::now_v7().simple());
    let cache = cache_folder()?;
    let parent = if server_can_enter(&cache) {
        cache
    } else {
        std::env::temp_dir()
    };
    let folder = Folder::create(parent.join(name))?;
    std::fs::set_permissions(folder.path(), PermissionsExt::from_mode(0o700))?;
    chown_to_server(folder.path())?;
    Ok(folder)
}

struct User {
    uid: u32,
    gid: u32,
}

/// PostgreSQL refuses to run as root, and no server should: a server that root starts runs as
/// `nobody`.
static SERVER_USER: LazyLock<Option<User>> = LazyLock::new(|| {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let unprivileged = users.lines().find_map(|line| {
        let mut fields = line.strip_prefix("nobody:")?.split(':').skip(1);
        Some(User {
            uid: fields.next()?.parse().ok()?,
            gid: fields.next()?.parse().ok()?,
        })
    });
    unprivileged.or(Some(User {
        uid: 65534,
        gid: 65534,
    }))
});

pub(crate) fn as_server_user(command: &mut Command) -> &mut Command {
    match &*SERVER_USER {
        Some(user) => command.uid(user.uid).gid(user.gid),
        None => command,
    }
}

pub(crate) fn chown_to_server(path: &Path) -> std::io::Result<()> {
    match &*SERVER_USER {
        Some(user) => chown(path, Some(user.uid), Some(user.gid)),
        None => Ok(()),
    }
}

/// Whether a server may use `folder`: a clone in root's home is closed to it.
pub(crate) fn server_can_enter(folder: &Path) -> bool {
    let mut probe = Command::new("true");
    probe.current_dir(folder).stdin(Stdio::null());
    as_server_user(&mut probe)
        .status()
        .is_ok_and(|status| status.success())
}

/// A port of 127.0.0.1 that nothing listens on, and that is not handed out twice, not even by
/// another process that runs at the same time.
///
/// # Panics
///
/// If the running processes have together used up all 17,000 ports.
pub fn free_port() -> u16 {
    static BLOCK: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut block = BLOCK.lock().expect("a block of ports was left");
    loop {
        match block.find(|&port| is_free(port)) {
            Some(port) => return port,
            None => *block = claim_block(),
        }
    }
}

/// Claims 100 ports until this process ends.
///
/// A port looks free until its server has started, so two processes could otherwise choose the
/// same port. The claim is a UDP socket on the block's first port, which only one process can
/// hold, and which is not in the way of a TCP server.
fn claim_block() -> Range<u16> {
    // Below the ephemeral range, where an outgoing connection could take the port first.
    const PORTS: Range<u16> = 15_000..32_000;
    const BLOCK_SIZE: u16 = 100;
    let mut starts: Vec<u16> = PORTS.step_by(BLOCK_SIZE.into()).collect();
    // Otherwise each process would take the block of the one that has just ended, whose servers
    // may still be shutting down.
    fastrand::shuffle(&mut starts);
    for start in starts {
        if let Ok(claim) = UdpSocket::bind((Ipv4Addr::LOCALHOST, start)) {
            std::mem::forget(claim);
            return start..start + BLOCK_SIZE;
        }
    }
    panic!("no block of ports is left in {PORTS:?}");
}

/// Whether a program could listen on this port of 127.0.0.1, without taking it from another program.
pub fn is_free(port: u16) -> bool {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    // `bind` alone is not enough, because on macOS it succeeds although another program listens on
    // 0.0.0.0 with the same port.
    TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_err()
        && TcpListener::bind(address).is_ok()
}

/// Raises this process's soft limit of open files, which the servers and services inherit. macOS
/// starts with 256, and five tests with their connections and proxies need more.
pub(crate) fn raise_file_limit() -> anyhow::Result<()> {
    // macOS reports its hard limit as unlimited, but may refuse a soft limit above this number.
    const FILES: u64 = 10_240;
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current.is_some_and(|current| current < FILES) {
        limit.current = Some(limit.maximum.map_or(FILES, |maximum| maximum.min(FILES)));
        setrlimit(Resource::Nofile, limit).context("raising the limit of open files")?;
    }
    Ok(())
}

/// The last lines of a log.
pub fn tail(log: &Path) -> String {
    const LINES: usize = 40;
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LINES)..].join("\n")
}
