//! An upgraded cluster turns on hash tags with `kritactl`, while a client keeps its map from before. Operations
//! inside a tag continue while all other shards are down.

use bytes::Bytes;
use krita_tests::process::Cluster;
use kritaclient::blocking::Client;
use kritaclient::{KeyPlacement, Result, ScanItem, ScanOptions};

#[test]
fn client_with_a_map_from_before_hash_tags_recovers() {
    let cluster = Cluster::start_without_hash_tags();
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    // Only read before the change: after a write with a session, turning on hash tags would wait for a minute.
    assert_eq!(client.get("order/{ann}/0").expect("the cluster serves"), None);
    let status = || cluster.control(1, &["status"]).expect(0).text();
    assert!(status().contains("hash tags: off"));

    cluster.control(1, &["cluster", "set", "hash_tags", "on", "--yes"]).expect(0);
    assert!(status().contains("hash tags: on"));
    let keys: Vec<Bytes> =
        (0..20).map(|number| format!("order/{{user{}}}/{number}", number % 5).into()).collect();
    let pairs = keys.iter().map(|key| (key.clone(), key.clone())).collect();
    assert!(client.put_many(pairs).iter().all(Result::is_ok));
    for key in keys {
        assert_eq!(client.get(key.clone()).expect("the cluster serves").map(|entry| entry.value), Some(key));
    }
    assert_ne!(cluster.control(1, &["cluster", "set", "hash_tags", "off"]).code, Some(0));
}

#[test]
fn operations_inside_a_tag_continue_while_all_other_shards_are_down() {
    let mut cluster = Cluster::start_empty_with(3, 3, 3, &[("KRITA_REPLICATION_FACTOR", "1")]);
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    let (prefix, cart) = ("order/{ann}/", "cart/{ann}");
    let keys: Vec<Bytes> = (0..100).map(|number| format!("{prefix}{number:02}").into()).collect();
    assert!(
        client.put_many(keys.iter().map(|key| (key.clone(), "1".into())).collect()).iter().all(Result::is_ok)
    );
    let position = KeyPlacement::HashTag.position(prefix.as_bytes());
    let shard =
        client.shards().unwrap().into_iter().find(|shard| shard.hash_range.contains(position)).unwrap();
    let members = client.cluster_status().unwrap().members;
    let holder = members.iter().find(|member| shard.nodes == [member.node_number]).expect("one replica");
    let survivor = cluster.numbers().find(|node| cluster.address(*node) == holder.address).unwrap();
    cluster.numbers().filter(|node| *node != survivor).for_each(|node| cluster.kill(node));

    let all = || ScanOptions::prefix(prefix);
    assert_eq!(keys_of(client.scan(all())), keys);
    assert_eq!(keys_of(client.scan(all().limit(80))), keys[..80]);
    assert_eq!(keys_of(client.scan_reverse(all().limit(1))), keys[99..]);
    assert_eq!(client.count(all()).unwrap(), 100);
    let snapshot = client.snapshot_of(all()).unwrap();
    // The first attempt conflicts, so the second locks the range.
    let mut attempts = 0;
    let checked_out = client.transact(|transaction| {
        attempts += 1;
        let orders = transaction.scan(all())?.len();
        if attempts == 1 {
            client.put(format!("{prefix}late"), "1")?;
        }
        transaction.put(cart, orders.to_string());
        Ok(orders)
    });
    assert_eq!((checked_out.unwrap(), attempts), (101, 2));
    assert!(client.get_together(vec![cart.into(), keys[0].clone()]).unwrap().iter().all(Option::is_some));
    assert_eq!(keys_of(snapshot.scan(all())), keys);
    let exported = cluster.client(survivor, &["export", "-", "--prefix", prefix]).expect(0).text();
    assert_eq!(exported.lines().skip(1).filter(|line| line.contains(prefix)).count(), 101);
    assert_eq!(client.delete_prefix(prefix).unwrap(), 101);
}

fn keys_of(items: impl Iterator<Item = Result<ScanItem>>) -> Vec<Bytes> {
    items.map(|item| item.expect("the tag's shard serves").key).collect()
}
