//! A leader-elected producer: one copy appends 100 tickets, and every copy prints them.

use sequor_client::{Client, Config, Record};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(&Config::find()?).await?;
    // One process is elected. `next` counts the records of all earlier leaders.
    let append = client.elected_producer("box-office").run(async |producer, next| {
        for n in next..100 {
            let ticket = Record::new(format!("ticket {n}")).with_topic("tickets");
            producer.append(ticket).await?;
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        }
        Ok(())
    });
    let print = async {
        let mut tickets = client.tail_topic("tickets", 0).await?;
        for _ in 0..100 {
            println!("{}", tickets.recv().await?.text().unwrap_or_default());
        }
        Ok(())
    };
    tokio::try_join!(append, print).map(drop)
}
