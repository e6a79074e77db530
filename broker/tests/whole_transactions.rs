//! Simulation tests of consumer groups that take whole source transactions.

use std::{num::NonZeroU32, time::Duration};

use sequor_client::{Consumer, ConsumerError, Offset, Record, TailRecord};
use sequor_sim::simulate;
use tokio::time::timeout;

fn non_final_txn_record(value: &'static str) -> Record {
    Record::new(value).with_header("txn", "more")
}

fn texts(batch: &[TailRecord]) -> Vec<&str> {
    batch.iter().filter_map(TailRecord::text).collect()
}

async fn assert_delivers_nothing(member: &mut Consumer) {
    assert!(timeout(Duration::from_secs(5), member.recv()).await.is_err());
}

#[test]
fn incomplete_transaction_is_neither_delivered_nor_skipped() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let bank = client.producer("bank").open().await.unwrap();
        let shop = client.producer("shop").open().await.unwrap();
        bank.append_batch([Record::new("alone"), non_final_txn_record("debit")]).await.unwrap();
        let builder = client.consumer("g").whole_transactions();
        let mut member = builder.clone().join().await.unwrap();
        let batch = member.next_batch(10).await.unwrap();
        assert_eq!(texts(&batch), ["alone"]);
        member.commit(&batch).await.unwrap();
        // The end of another producer's transaction does not end this one.
        shop.append(Record::new("order")).await.unwrap();
        assert_delivers_nothing(&mut member).await;
        member.commit_skipped(Offset(u64::MAX)).await.unwrap();
        member.leave().await.unwrap();

        let mut member = builder.join().await.unwrap();
        assert_delivers_nothing(&mut member).await;
        bank.append_batch([Record::new("credit"), Record::new("later")]).await.unwrap();
        assert_eq!(texts(&member.next_batch(1).await.unwrap()), ["debit", "order", "credit"]);
    });
}

#[test]
fn nothing_splits_a_transaction() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let bank = client.producer("bank").open().await.unwrap();
        bank.append_batch([non_final_txn_record("debit"), Record::new("credit")]).await.unwrap();
        let builder = client.consumer("g").whole_transactions();
        assert!(matches!(builder.clone().keys("a").join().await, Err(ConsumerError::PartialTransactions)));
        assert!(matches!(builder.clone().topic("a").join().await, Err(ConsumerError::PartialTransactions)));
        let partitioned = builder.clone().join_partitioned(NonZeroU32::MIN).await;
        assert!(matches!(partitioned, Err(ConsumerError::PartialTransactions)));

        let mut member = builder.join().await.unwrap();
        let batch = member.next_batch(1).await.unwrap();
        let first = batch[0].offset;
        for result in [
            member.commit(&batch[0]).await,
            member.commit_ranges([(first..=first, Vec::new())]).await,
            member.dead_letter(first, "unreadable").await,
        ] {
            assert!(matches!(result, Err(ConsumerError::SplitTransaction(offset)) if offset == first));
        }
        member.commit(&batch).await.unwrap();
        assert_eq!(member.group().position, first.plus(2));
    });
}
