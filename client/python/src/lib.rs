//! `pysequor._native`: the native part of the Python client. The public names, defaults and documentation are in
//! `../pysequor`.
//!
//! ```text
//!   a Python thread ───── spawns ──► a task on the connection's runtime thread
//!          ▲                                 │
//!          └─────── Waker ◄──────── Call ◄───┘
//! ```
//!
//! Invariants:
//!
//! 1. No method blocks or releases the GIL. Each starts an asynchronous operation and returns a [`pending_call::Call`].
//!    Before 3.14, Python unwinds a daemon thread that tries to reacquire the GIL during shutdown, and Rust frames do
//!    not survive that in every build.
//! 2. The runtime thread never touches the interpreter, so it renews leases whatever Python is doing.
//! 3. After a fork, the child neither uses nor drops the parent's objects: see [`runtime::ProcessLocal`].
//!
//! | file | contents |
//! |---|---|
//! | `runtime.rs`, `pending_call.rs` | the runtime thread, and calls to it |
//! | `error.rs`, `record.rs`, `log_forwarding.rs` | conversion of errors, records and log lines for Python |
//! | `connection.rs` | key-value operations, and the constructors of all other handles |
//! | `producer.rs`, `election.rs`, `reader.rs`, `lock.rs`, `watch_cache.rs` | long-lived handles |
//! | `transaction.rs`, `key_transaction.rs` | staged transactions, and those with compares and keys |
//! | `topic.rs` | conversion of topics, their retention and their errors |
//! | `group_member.rs`, `once.rs` | the native parts of `consume` and `once` |

mod connection;
mod election;
mod error;
mod group_member;
mod key_transaction;
mod lock;
mod log_forwarding;
mod once;
mod pending_call;
mod producer;
mod reader;
mod record;
mod runtime;
mod topic;
mod transaction;
mod watch_cache;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::{
        connection::{Connection, locate},
        election::Term,
        group_member::GroupMember,
        lock::{LeaseValidity, Lock},
        once::OnceAttempt,
        pending_call::{Call, Waker},
        producer::Producer,
        reader::Reader,
        transaction::Transaction,
        watch_cache::Settings,
    };

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");

    /// Makes the process exit with code 4 after the interpreter has finalized.
    #[pyo3::pyfunction]
    fn fail_at_exit(_is_attached: pyo3::Python<'_>) {
        extern "C" fn fail() {
            std::process::exit(4);
        }
        // SAFETY: this thread is attached to the interpreter, and `fail` does not call into Python.
        #[allow(unsafe_code, reason = "no hook in Python can set the exit code")]
        if unsafe { pyo3::ffi::Py_AtExit(Some(fail)) } != 0 {
            fail();
        }
    }
}
