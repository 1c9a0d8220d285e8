//! The names of the I/O backends and of the reasons for choosing one, which settings, logs and metrics share.

use std::fmt;
use std::io;

/// How a core performs I/O. Both backends write the same files with the same durability.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IoBackend {
    /// One io_uring per core, for files and for the readiness of sockets.
    Uring,
    /// The system's poller, such as epoll, for sockets, and thread pools for files.
    Poll,
}

impl IoBackend {
    /// The name in settings and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Uring => "io_uring",
            Self::Poll => "poll",
        }
    }

    /// The inverse of [`IoBackend::name`].
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Uring, Self::Poll].into_iter().find(|backend| backend.name() == name)
    }
}

/// Why a node uses its backend, or cannot use io_uring.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IoReason {
    /// No backend is required, and io_uring is available.
    Default,
    /// The configuration requires the backend.
    Configured,
    /// Too little memory may be locked for io_uring's usual setup, or for any ring.
    Memlock,
    /// A seccomp filter refuses one of the system calls of io_uring.
    Seccomp,
    /// The administrator has set `kernel.io_uring_disabled`.
    Disabled,
    /// The kernel or the sandbox lacks io_uring, or a feature of it.
    Unsupported,
    /// The kernel refuses io_uring with this error number.
    Refused(i32),
}

impl IoReason {
    /// The name in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::Configured => "configured",
            Self::Memlock => "memlock",
            Self::Seccomp => "seccomp",
            Self::Disabled => "disabled",
            Self::Unsupported => "unsupported",
            Self::Refused(_) => "refused",
        }
    }

    /// What an operator can do to get io_uring with its usual setup; `None` if nothing prevents that.
    pub fn advice(self) -> Option<&'static str> {
        Some(match self {
            Self::Default | Self::Configured => return None,
            Self::Memlock => {
                "raise the limit, which all processes of this user share: LimitMEMLOCK=infinity in the systemd unit \
                 of kritad or of the container runtime, --ulimit memlock=-1:-1 (Docker, Podman), or a memlock line \
                 in /etc/security/limits.conf"
            }
            Self::Seccomp => {
                "allow io_uring_setup, io_uring_enter and io_uring_register: --security-opt seccomp=FILE (Docker, \
                 Podman), seccomp.installer.enabled=true (Helm), or SystemCallFilter (systemd)"
            }
            Self::Disabled => {
                "run `sysctl -w kernel.io_uring_disabled=0`, and add the setting to /etc/sysctl.d/ to make it permanent"
            }
            Self::Unsupported => "use Linux 5.15 or newer, outside a sandbox such as gVisor",
            Self::Refused(_) => "check that the SELinux or AppArmor policy allows io_uring",
        })
    }
}

impl fmt::Display for IoReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("the default"),
            Self::Configured => f.write_str("set by io_backend"),
            Self::Memlock => f.write_str("the limit on locked memory is low"),
            Self::Seccomp => f.write_str("a seccomp profile blocks io_uring"),
            Self::Disabled => f.write_str("kernel.io_uring_disabled is set"),
            Self::Unsupported => f.write_str("the kernel's io_uring is missing or too old"),
            Self::Refused(number) => {
                write!(f, "the kernel refuses io_uring: {}", io::Error::from_raw_os_error(*number))
            }
        }
    }
}

/// A backend, and why it was chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IoChoice {
    /// The backend.
    pub backend: IoBackend,
    /// The reason.
    pub reason: IoReason,
}
