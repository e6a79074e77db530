//! `append` under process crashes: a file is appended while brokers and the client are killed, and is read back byte
//! for byte.
//!
//! The size of the workload comes from the environment, so that one test serves as both a quick check and a long one:
//!
//! | variable | default | |
//! |---|---|---|
//! | `SEQUOR_TEST_LINES` | 20000 | lines of the file |
//! | `SEQUOR_TEST_KILLS` | 4 | times that the leader is killed |
//! | `SEQUOR_TEST_ROUNDS` | 3 | times that all brokers are killed at once |

use crate::cluster::{
    Cluster,
    append_process::{AppendProcess, Input, assert_log_is, write},
    env_number_or,
};

/// Lines per batch. It is small, so that many batches are in flight.
const BATCH: usize = 20;

/// Returns lines that break naive tools: of all lengths, empty, with CR, not UTF-8, and the last one without a newline.
fn awkward_input(lines: u64) -> Input {
    let mut text = Vec::new();
    for number in 1..lines {
        match number % 7 {
            0 => text.extend_from_slice(format!("line {number}").as_bytes()),
            1 => {}
            2 => text.extend_from_slice(format!("{number}\r").as_bytes()),
            3 => text.extend_from_slice(&[0xff, 0xfe, 0, (number % 256) as u8 | 0x80]),
            4 => text.extend_from_slice("long ".repeat((number % 100) as usize).as_bytes()),
            _ => text.extend_from_slice(number.to_string().as_bytes()),
        }
        text.push(b'\n');
    }

    text.extend_from_slice(b"and no newline");
    Input::new(text)
}

#[test]
fn append_is_exactly_once_despite_repeated_leader_and_client_kills() {
    let kills = env_number_or("SEQUOR_TEST_KILLS", 4);
    let input = awkward_input(env_number_or("SEQUOR_TEST_LINES", 20_000));
    let portion = input.line_count() / (kills + 1);
    let mut cluster = Cluster::start();
    let mut append = AppendProcess::start(&cluster, "import/1", BATCH, &input);
    for kill in 0..kills {
        let leader = cluster.wait_for_leader();
        append.feed(portion * (kill + 1));
        if append.acked_end_offset == 0 {
            // A newly started `append` may print no acknowledgement, if the log already has all the input fed so far.
            // So wait on the cluster instead.
            cluster.wait_for_offset(portion * kill + 1);
        } else {
            append.wait_for_offset(portion * kill + 1);
        }

        cluster.kill(leader);
        if kill % 2 == 1 {
            append.kill();
            append = AppendProcess::start(&cluster, "import/1", BATCH, &input);
            append.feed(portion * (kill + 1));
        }

        if kill % 3 != 2 {
            // The other two brokers elect a leader and continue, so the killed broker has to catch up.
            cluster.wait_for_offset(portion * (kill + 1));
        }
        cluster.launch(leader);
        cluster.wait_until_converged();
    }
    append.finish();
    assert_log_is(&cluster, &input.bytes);

    let file = cluster.path("input");
    write(&file, &input);
    let again = cluster.run(&["append", "-o", "json", "--producer", "import/1", file.to_str().unwrap()]);
    assert!(again.status.success(), "{again:?}");
    assert_eq!(again.stdout, b"", "another run writes nothing");
    let stderr = String::from_utf8_lossy(&again.stderr).into_owned();
    assert!(stderr.contains(&format!("{} lines were already there", input.line_count())), "{stderr}");
    assert_log_is(&cluster, &input.bytes);
}

#[test]
fn acknowledged_records_survive_killing_all_brokers_under_load() {
    let rounds = env_number_or("SEQUOR_TEST_ROUNDS", 3);
    let input = awkward_input(env_number_or("SEQUOR_TEST_LINES", 20_000));
    let portion = input.line_count() / (rounds + 1);
    let mut cluster = Cluster::start();
    cluster.wait_for_leader();

    let mut append = AppendProcess::start(&cluster, "import/1", BATCH, &input);
    for round in 0..rounds {
        append.feed(portion * (round + 1));
        append.wait_for_offset(portion * round + 1);

        // Six rounds cover all restart orders.
        let mut order = [0, 1, 2];
        order.rotate_left(round as usize % 3);
        if round % 2 == 1 {
            order.reverse();
        }

        cluster.restart_all(order);
        let acknowledged = append.acked_end_offset;
        cluster.wait_until_converged();
        let end = cluster.status()[0]["end_offset"].as_u64().unwrap();
        assert!(end >= acknowledged, "acknowledged up to offset {acknowledged}, the log ends at {end}");
    }

    append.finish();
    assert_log_is(&cluster, &input.bytes);
}
