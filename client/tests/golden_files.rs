//! Golden tests that pin the encoding of every message and of a batch: `golden/<name>.hex`.
//!
//! A difference means that brokers and clients of different versions are no longer compatible. If that is intended, run
//! `SEQUOR_GOLDEN=write cargo test golden`, review the changes, and commit them with the reason.

use std::{fmt::Write as _, fs, path::PathBuf};

use sequor_client::protocol::{
    OPERATIONS, RequestId,
    frame::{Frame, encode_client_hello, encode_request, encode_response, encode_server_hello},
};

use crate::sample_messages;

fn encoded_samples() -> Vec<(String, Vec<u8>)> {
    let flat = |frame: Frame| frame.into_chunks().flatten().collect::<Vec<u8>>();
    let mut all = vec![
        ("batch".to_owned(), sample_messages::batch().to_vec()),
        ("batch-compressed".to_owned(), sample_messages::compressed_batch().to_vec()),
        ("batch-small".to_owned(), sample_messages::small_batch().to_vec()),
        ("client-hello".to_owned(), flat(encode_client_hello(&sample_messages::client_hello()).unwrap())),
        ("server-hello".to_owned(), flat(encode_server_hello(&sample_messages::server_hello()).unwrap())),
    ];
    for (name, context, request) in sample_messages::requests() {
        let frame = encode_request(RequestId(0x0a0b), &context, &request).unwrap();
        all.push((format!("request-{name}"), flat(frame)));
    }

    for (name, response) in sample_messages::responses() {
        all.push((format!("response-{name}"), flat(encode_response(RequestId(0x0a0b), &response).unwrap())));
    }
    all
}

/// Formats bytes as hex, 16 per line.
fn hex(bytes: &[u8]) -> String {
    bytes.chunks(16).fold(String::new(), |mut text, line| {
        line.iter().for_each(|byte| write!(text, "{byte:02x} ").expect("writing to a String cannot fail"));
        text.truncate(text.trim_end().len());
        text + "\n"
    })
}

#[test]
fn every_message_matches_its_golden_bytes() {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let write = std::env::var("SEQUOR_GOLDEN").is_ok_and(|value| value == "write");
    for (name, bytes) in encoded_samples() {
        let path = dir.join(format!("{name}.hex"));
        let found = hex(&bytes);
        if write {
            fs::write(&path, &found).unwrap();
        }
        let expected =
            fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        assert_eq!(found, expected, "{} differs from what the library writes now", path.display());
    }

    let found = fs::read_dir(dir).expect("the directory was just read").count();
    assert_eq!(found, encoded_samples().len(), "a golden file belongs to a message that no longer exists");
}

#[test]
fn every_operation_is_in_the_documentation() {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../docs/protocol.md");
    let text = fs::read_to_string(path).unwrap();
    for (name, number) in OPERATIONS {
        assert!(text.contains(&format!("| {number:#06x} | `{name}` | ")), "the request {name} is missing");
        assert!(
            text.contains(&format!("| {:#06x} | `", 0x8000 | number)),
            "the response to {name} is missing"
        );
    }
}

#[test]
fn every_operation_has_golden_bytes() {
    let requests = sample_messages::requests();
    let responses = sample_messages::responses();
    for (name, number) in OPERATIONS {
        let request = requests.iter().find(|(_, _, request)| request.opcode() == *number);
        let (_, _, request) = request.unwrap_or_else(|| panic!("no example of the request {name}"));
        assert!(
            responses.iter().any(|(_, response)| response.is_response_to(request)),
            "no example of the response to {name}"
        );
    }
}
