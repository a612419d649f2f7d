//! What a pessimistic transaction reads after it has locked a key.

use esker::{Bytes, ClientError, Transaction};

use super::world::{World, some, spread};

type Outcome = Result<(), ClientError>;

/// Takes the guard of a range, in one of three ways.
async fn guard(txn: &mut Transaction, key: &Bytes, way: usize) -> Outcome {
    match way {
        0 => txn.lock([key.clone()]).await,
        1 => txn.get_for_update(key.clone()).await.map(drop),
        _ => txn.lock([key.clone(), "t/another".into()]).await,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_lock_a_transaction_sees_all_that_the_previous_holder_committed() -> Outcome {
    let world = World::start().await;
    for way in 0..3 {
        let [guard_key, booking, _] = spread(&format!("{way}/k"));
        let mut first = world.client.begin_pessimistic().await?;
        let mut second = world.client.begin_pessimistic().await?;
        let mut early_reader = world.client.begin_pessimistic().await?;
        assert_eq!(early_reader.get(booking.clone()).await?, None);
        guard(&mut first, &guard_key, way).await?;
        first.put(booking.clone(), "booked").await?;
        first.commit().await?;

        guard(&mut second, &guard_key, way).await?;
        let booked = [(booking.clone(), Bytes::from("booked"))];
        let (from, to) = (format!("m/{way}/"), format!("m/{way}0"));
        assert_eq!(second.scan(from.clone(), to.clone(), 10).await?, booked);
        assert_eq!(second.scan_reverse(to, from, 10).await?, booked);
        assert_eq!(second.batch_get([guard_key.clone(), booking.clone()]).await?, booked);
        // What it has seen is no conflict.
        second.put(booking, "changed").await?;
        second.commit().await?;

        let refused = guard(&mut early_reader, &guard_key, way).await;
        assert!(
            matches!(&refused, Err(ClientError::Conflict { key, .. }) if *key == guard_key),
            "{refused:?}"
        );
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_under_locks_never_mix_two_moments() -> Outcome {
    let world = World::start().await;
    let keys = spread("k");
    let [x, y, z] = keys.clone();
    let mut txn = world.client.begin_pessimistic().await?;
    world.write(&keys, "first").await;
    txn.lock([x.clone()]).await?;
    assert_eq!(txn.get(x.clone()).await?, some("first"));
    // It has read only a key that it holds, so it can still move on.
    world.write(&keys[1..], "second").await;
    assert_eq!(txn.get_for_update(y.clone()).await?, some("second"));
    assert_eq!(txn.get(z.clone()).await?, some("second"));
    world.write(&keys[2..], "third").await;
    assert_eq!(txn.get(z.clone()).await?, some("second"));
    assert!(matches!(txn.get_for_update(z).await, Err(ClientError::Conflict { .. })));
    txn.put(x, "last").await?;
    // It has read a key without a lock, and that key has changed.
    assert!(matches!(txn.commit().await, Err(ClientError::Conflict { .. })));
    assert_eq!(world.read(&keys).await, [some("first"), some("second"), some("third")]);
    world.stop().await;
    Ok(())
}
