//! Tables that are pinned to logical replicas.

use super::*;
use crate::{
    cluster::{Pin, PlannedTable, Replica, ReplicaKind},
    dump::{KeyRange, schedule::fixtures},
};

/// A standby `r1`, and a table that `a` and `b` share.
fn shared() -> (World, DumpId) {
    let mut world = World::new(&[4]);
    let mut tables = Vec::new();
    for (name, keys) in ["a", "b"]
        .into_iter()
        .zip(KeyRange::cut(&["id".to_owned()], 1_000, 2))
    {
        let replica = Replica {
            kind: ReplicaKind::Logical,
            ..fixtures::replica(name, "shop", 1)
        };
        fixtures::apply(&mut world.state, Command::AddReplica(Box::new(replica)));
        let pin = Pin {
            replica: name.to_owned(),
            ranges: None,
            keys: Some(keys),
        };
        tables.push(PlannedTable {
            wanted: WantedPages::Pinned(Box::new(pin)),
            ..fixtures::plan(1, 4)
        });
    }
    let id = fixtures::create(&mut world.state, "c", fixtures::small(4), tables);
    world.agree();
    (world, id)
}

#[test]
fn each_share_is_read_from_its_replica_and_swept_even_after_one_snapshot() {
    let (mut world, _) = shared();
    for extent in [
        Extent::Pages(PageRange::ALL),
        Extent::Sweep { since_xid: 700 },
    ] {
        let ranges = [world.pull("c").unwrap(), world.pull("c").unwrap()];
        assert_eq!(world.pull("c"), None);
        for range in ranges {
            assert_eq!(range.replica, ["a", "b"][range.table as usize]);
            assert_eq!(range.extent, extent);
            world.finish(range.ticket);
        }
    }
}

#[test]
fn a_share_leaves_its_replica_only_after_a_long_absence() {
    let (mut world, dump) = shared();
    world.schedule.set_health("b", ReplicaHealth::Unknown);
    let moves = [10, 69, 70, 71].map(|now| world.schedule.move_stranded(seconds(now)));
    assert_eq!(moves, [false, false, true, false]);
    let errand = world.schedule.next_errand(seconds(71)).unwrap();
    assert_eq!(errand.about(), (dump, 1, 0));
}
