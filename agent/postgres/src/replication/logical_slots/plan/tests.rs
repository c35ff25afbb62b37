use super::*;

const METHODS: [Method; 3] = [Method::Native, Method::Sql, Method::Files];

fn standby(method: Method) -> Standby {
    Standby {
        method,
        exclusion: None,
        free_slots: 4,
        can_decode: true,
        has_fixes: true,
    }
}

fn slot(name: &str, confirmed_lsn: u64) -> LogicalSlot {
    LogicalSlot {
        name: name.to_owned(),
        confirmed_lsn: Some(Lsn(confirmed_lsn)),
        origin: Origin::Copy,
        ..LogicalSlot::default()
    }
}

fn compare(standby: Standby, local: &[LogicalSlot], primary: &[LogicalSlot]) -> SlotSyncPlan {
    plan(&standby, local, primary, &BTreeSet::from(["recorded".to_owned()]))
}

fn removed(plan: &SlotSyncPlan) -> Vec<&str> {
    plan.remove.iter().map(|(name, _)| name.as_str()).collect()
}

/// Returns every combination of the properties of a slot, except for its name.
fn variants() -> impl Iterator<Item = LogicalSlot> {
    let origins = [Origin::Own, Origin::Copy, Origin::Incomplete];
    (0..256_u32).flat_map(move |bits| {
        let bit = move |number: u32| bits & (1 << number) != 0;
        origins.map(|origin| LogicalSlot {
            plugin: bit(0).to_string(),
            two_phase: bit(1),
            active: bit(2),
            temporary: bit(3),
            lost: bit(4),
            failover: bit(5),
            synced: bit(6),
            origin,
            ..slot("s", 5 + u64::from(bit(7)))
        })
    })
}

#[test]
fn a_slot_counts_only_if_it_can_replace_the_original_and_own_slots_never_change() {
    for method in METHODS {
        for copy in variants().filter(|copy| copy.synced || !copy.temporary) {
            for original in variants().filter(|slot| slot.origin == Origin::Own && needs_copy(slot)) {
                let plan = compare(
                    standby(method),
                    std::slice::from_ref(&copy),
                    std::slice::from_ref(&original),
                );
                let begins_in_time = copy.origin == Origin::Copy
                    || (copy.origin == Origin::Incomplete
                        && !copy.two_phase
                        && copy.confirmed_lsn <= original.confirmed_lsn);
                let can_replace = begins_in_time
                    && (&copy.plugin, copy.two_phase) == (&original.plugin, original.two_phase)
                    && !copy.lost
                    && !copy.temporary
                    && plan.remove.is_empty();
                assert!(can_replace || !plan.missing.is_empty(), "{copy:?} {original:?}");
                if copy.origin == Origin::Own || copy.synced {
                    assert!(plan.remove.is_empty() && plan.advance.is_empty(), "{copy:?}");
                }
            }
        }
    }
}

#[test]
fn copies_advance_but_never_move_back() {
    let primary = [slot("new", 5), slot("behind", 5), slot("ahead", 5)];
    let plan = compare(
        standby(Method::Files),
        &[slot("behind", 4), slot("ahead", 6)],
        &primary,
    );
    assert_eq!(
        (&plan.create[..], &plan.advance[..]),
        (&primary[..1], &primary[1..2])
    );
    assert!(plan.remove.is_empty() && plan.missing.keys().eq(["new"]));
}

#[test]
fn a_copy_is_dropped_only_after_the_recorded_drop_of_its_original() {
    for method in METHODS {
        let plan = compare(standby(method), &[slot("dropped", 4), slot("recorded", 4)], &[]);
        assert_eq!(removed(&plan), ["dropped"]);
    }
}

#[test]
fn a_two_phase_copy_is_complete_once_earlier_transactions_have_ended() {
    let copy = [LogicalSlot {
        two_phase: true,
        origin: Origin::Incomplete,
        ..slot("s", 5)
    }];
    for (restart_lsn, expected) in [(4, 0), (5, 1)] {
        let original = LogicalSlot {
            two_phase: true,
            restart_lsn: Lsn(restart_lsn),
            ..slot("s", 9)
        };
        let plan = compare(standby(Method::Sql), &copy, &[original]);
        assert_eq!(
            (plan.complete.len(), plan.missing.len()),
            (expected, 1 - expected)
        );
    }
}

#[test]
fn no_copy_counts_while_a_transaction_from_before_two_phase_may_be_open() {
    let original = LogicalSlot {
        two_phase: true,
        failover: true,
        restart_lsn: Lsn(6),
        ..slot("s", 9)
    };
    for (method, origin, synced) in [
        (Method::Native, Origin::Copy, true),
        (Method::Sql, Origin::Incomplete, false),
    ] {
        let copy = [LogicalSlot {
            two_phase: true,
            origin,
            synced,
            ..slot("s", 5)
        }];
        for (enabled_at, missing) in [(7, 1), (6, 0)] {
            let original = LogicalSlot {
                two_phase_at: Some(Lsn(enabled_at)),
                ..original.clone()
            };
            assert_eq!(
                compare(standby(method), &copy, &[original]).missing.len(),
                missing
            );
        }
    }
}

#[test]
fn an_idle_original_catches_up_with_a_copy_that_would_stop_the_worker() {
    let copy = [LogicalSlot {
        synced: true,
        ..slot("s", 9)
    }];
    for (active, ahead) in [(false, 1), (true, 0)] {
        let original = LogicalSlot {
            failover: true,
            active,
            ..slot("s", 5)
        };
        assert_eq!(
            compare(standby(Method::Native), &copy, &[original]).ahead.len(),
            ahead
        );
    }
}

#[test]
fn postgres_replaces_the_slots_of_a_former_primary() {
    let primary = [LogicalSlot {
        failover: true,
        ..slot("reader", 5)
    }];
    let plan = compare(standby(Method::Native), &[slot("reader", 3)], &primary);
    assert_eq!((removed(&plan), &plan.create[..]), (vec!["reader"], &primary[..]));
}

#[test]
fn names_what_prevents_a_copy() {
    let base = standby(Method::Sql);
    for (standby, expected) in [
        (
            Standby {
                free_slots: 0,
                ..base
            },
            SlotObstacle::NoFreeSlot,
        ),
        (
            Standby {
                has_fixes: has_fixes(160_008),
                ..base
            },
            SlotObstacle::OldMinorVersion,
        ),
        (
            Standby {
                exclusion: Some(SlotObstacle::Delayed),
                ..base
            },
            SlotObstacle::Delayed,
        ),
        (
            Standby {
                method: Method::Native,
                ..base
            },
            SlotObstacle::LacksFailover,
        ),
    ] {
        let plan = compare(standby, &[], &[slot("s", 5)]);
        assert_eq!((plan.missing["s"], plan.create.len()), (expected, 0));
    }
    assert!(has_fixes(160_009) && has_fixes(180_000));
}

#[test]
fn the_slot_of_a_table_copy_is_copied_once_it_has_failover() {
    let original = LogicalSlot {
        failover: true,
        ..slot("pg_16394_sync_16385_7301", 5)
    };
    let plan = compare(standby(Method::Native), &[], std::slice::from_ref(&original));
    assert!(plan.missing.contains_key(&original.name));
    assert_eq!(plan.create, [original]);
}

#[test]
fn ignores_short_lived_and_upgrade_slots() {
    let primary = [
        slot("pg_16394_sync_16385_7301", 5),
        slot("upgrade_5", 5),
        LogicalSlot {
            failover: true,
            ..slot("upgrade_stream_5_1f", 5)
        },
        LogicalSlot {
            temporary: true,
            ..slot("t", 5)
        },
    ];
    for method in METHODS {
        let plan = compare(standby(method), &[], &primary);
        assert!(plan.create.is_empty() && plan.missing.is_empty());
        // It would retain WAL forever.
        assert_eq!(
            removed(&compare(standby(method), &[slot("upgrade_5", 3)], &primary)),
            ["upgrade_5"]
        );
    }
}
