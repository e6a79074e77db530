#!/usr/bin/env bash
# quinn: on Linux, each endpoint allocates a receive buffer for 2,048 packets of the maximum size
#
# Seen with  quinn 0.11.12. Needs Cargo, a C compiler, and a kernel with UDP generic receive offload (GRO; Linux 5.0 or
#            later).
# Expected   An endpoint needs at most 2 MiB, because one system call returns 32 datagrams of at most 64 KiB.
# Seen       Each of the 32 datagrams has room for 64 packets, so the buffer grows with `max_udp_payload_size`:
#              payload 1472: 3014656 bytes
#              payload 9000: 18432000 bytes
#              payload 65527: 134199296 bytes
# Matters    The pages are resident if the allocator has to zero them, which it does when it reuses memory. A program
#            that allows jumbo frames, and opens an endpoint for each connection attempt, then grows by 18 MB for each
#            one.
# Do         Share one endpoint, or wrap the socket and lower `AsyncUdpSocket::max_receive_segments`.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src

cat > Cargo.toml << 'END'
[package]
name = "finding"
edition = "2024"

[dependencies]
quinn = { version = "=0.11.12", default-features = false, features = ["ring", "runtime-tokio"] }
tokio = { version = "=1.54.2", features = ["rt", "net"] }
END

cat > src/main.rs << 'END'
use quinn::{Endpoint, EndpointConfig, TokioRuntime};
use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::{Arc, atomic::{AtomicUsize, Ordering::Relaxed}};

/// Records the size of the largest allocation.
struct Largest(AtomicUsize);

#[global_allocator]
static LARGEST: Largest = Largest(AtomicUsize::new(0));

unsafe impl GlobalAlloc for Largest {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        self.0.fetch_max(layout.size(), Relaxed);
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        unsafe { System.dealloc(pointer, layout) }
    }
}

fn main() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
    let _context = runtime.enter();
    for payload in [1472, 9000, 65527] {
        let mut config = EndpointConfig::default();
        config.max_udp_payload_size(payload).unwrap();
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        Endpoint::new(config, None, socket, Arc::new(TokioRuntime)).unwrap();
        let bytes = LARGEST.0.swap(0, Relaxed);
        println!("payload {payload}: {bytes} bytes");
        assert_eq!(bytes, 2048 * usize::from(payload), "changed: the buffer has another size");
    }
    println!("reproduced");
}
END

cargo run --quiet
