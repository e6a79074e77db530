//! The invariants of splitting any input into records. Used by a test, and by the fuzz target `cli_input_parser`.

use clap::Parser as _;
use sequor_cli_common::exit_codes::CliError;
use sequor_client::protocol::batch::{BatchBuilder, Record};
use tokio::io::BufReader;

use crate::{
    framing::{FramedWriter, RecordFraming},
    input_reader::InputReader,
};

/// Parses the input format flags as the command line does.
#[derive(clap::Parser)]
struct Command {
    #[command(flatten)]
    framing: RecordFraming,
}

const SEPARATORS: [Option<&str>; 4] = [None, Some(":"), Some(r"\0"), Some("→")];

/// Checks the invariants for one input. Its first byte selects the input format, and how many bytes arrive at once.
pub(crate) fn check(data: &[u8]) {
    let Some((&selector, input)) = data.split_first() else { return };
    let mut args = vec!["append"];
    if selector & 1 != 0 {
        args.push("--length-prefixed");
    }
    if let Some(separator) = SEPARATORS[usize::from(selector >> 1 & 3)] {
        args.extend(["--key-separator", separator]);
    }

    let framing = Command::try_parse_from(args).expect("these are flags of the command").framing;
    let (records, error) = read(&framing, input, 1 + usize::from(selector >> 3) * 5);
    let whole = read(&framing, input, 1 << 20);
    assert_eq!(
        (&records, message(error.as_ref())),
        (&whole.0, message(whole.1.as_ref())),
        "the size of the reads makes no difference"
    );

    let mut again = Vec::new();
    let mut writer = FramedWriter::new(&framing, true);
    for record in &records {
        BatchBuilder::new().push(record).expect("every record fits into a batch");
        writer.write(record, &mut again);
    }

    match error {
        None => assert_eq!(again, input, "every input comes back byte for byte"),
        Some(error) => assert!(input.starts_with(&again), "what was read before {error} comes back"),
    }
}

fn message(error: Option<&CliError>) -> Option<String> {
    error.map(ToString::to_string)
}

fn read(framing: &RecordFraming, input: &[u8], capacity: usize) -> (Vec<Record>, Option<CliError>) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime without a driver");
    runtime.block_on(async {
        let mut reader = InputReader::new(BufReader::with_capacity(capacity, input), framing.clone());
        let mut all = Vec::new();
        loop {
            match reader.next().await {
                Ok(Some(record)) => all.push(record),
                Ok(None) => return (all, None),
                Err(error) => return (all, Some(error)),
            }
            assert_eq!(reader.next_sequence(), all.len() as u64, "records are numbered from 0");
        }
    })
}
