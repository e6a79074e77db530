//! A flood of datagrams that are not valid QUIC, while a client appends.

use std::{
    net::{SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use super::{RESERVED_BYTES_MAX, health_probe::Canary, peak_virtual_bytes, start};
use crate::harness::run_with_timeout;

/// Number of garbage datagrams.
const GARBAGE: u32 = 20_000;
/// Minimum size of a QUIC Initial packet, in bytes.
const FIRST_PACKET_BYTES: usize = 1200;

/// Returns the `n`th garbage datagram, which is the same in every run.
fn garbage_datagram(n: u32) -> Vec<u8> {
    let mut state = u64::from(n).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut byte = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };

    let length = if n.is_multiple_of(4) { 1 + n as usize % 1400 } else { FIRST_PACKET_BYTES };
    let mut bytes: Vec<u8> = (0..length).map(|_| byte()).collect();
    match n % 4 {
        // Random bytes.
        0 => {}
        // A version 1 Initial packet with 8-byte connection ids, no token, and a payload that cannot be decrypted.
        1 => {
            bytes[..6].copy_from_slice(&[0xc3, 0, 0, 0, 1, 8]);
            bytes[14] = 8;
            bytes[23] = 0;
            bytes[24..26].copy_from_slice(&(0x4000_u16 | 1174).to_be_bytes());
        }
        // A long header with an unknown version. The broker responds with Version Negotiation.
        2 => bytes[..6].copy_from_slice(&[0xc3, 0x5a, 0x5a, 0x5a, 0x5a, 8]),
        // A short header for an unknown connection. The broker responds with a stateless reset.
        _ => bytes[0] = 0x40,
    }
    bytes
}

fn flood(target: SocketAddr) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    for n in 0..GARBAGE {
        socket.send_to(&garbage_datagram(n), target).unwrap();
    }
}

#[test]
fn garbage_flood_does_not_disturb_an_appending_client() {
    run_with_timeout(async {
        let cluster = start(1).await;
        let mut canary = Canary::new(&cluster).await;
        let target = cluster.dir().brokers()[0].1.as_socket_addr().unwrap();
        let before = peak_virtual_bytes();
        let done = Arc::new(AtomicBool::new(false));
        let done_flag = Arc::clone(&done);
        let flooding = thread::spawn(move || {
            flood(target);
            done_flag.store(true, Ordering::Release);
        });
        while !done.load(Ordering::Acquire) {
            canary.assert_served_after("some garbage").await;
        }

        flooding.join().unwrap();
        assert!(canary.end_offset > 0, "the client appended during the flood");
        canary.assert_served_after("all the garbage").await;
        assert!(peak_virtual_bytes() - before < RESERVED_BYTES_MAX);

        // A new client can still connect.
        Canary::assert_new_client_can_read(&cluster).await;
        canary.assert_nothing_lost().await;
        cluster.stop().await.unwrap();
    });
}
