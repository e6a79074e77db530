//! A sequencer for key ranges: takes ranges of ids for the rows of a table. Run it in any number of processes, and kill
//! any of them or the leading broker: no two ranges overlap.
//!
//! ```text
//! cargo run --example ranges -- users 5
//! ```

use std::error::Error;

use sequor_client::{Client, Config};

const IDS_PER_RANGE: u64 = 1000;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let (Some(table), Some(ranges)) = (arguments.next(), arguments.next()) else {
        return Err("usage: ranges TABLE NUMBER_OF_RANGES".into());
    };

    let client = Client::connect(&Config::find()?).await?;
    let ids = client.ids(&table);
    for _ in 0..ranges.parse::<u64>()? {
        // One write allocates the whole range, whose end is exclusive. If this process dies, its unused ids are a gap.
        let range = ids.take(IDS_PER_RANGE).await?;
        println!("{table}: first id {}, last id {}", range.start, range.end - 1);
    }
    Ok(client.close().await?)
}
