//! Tests when a standby is restarted to forget a timeline that it has not entered.

use crate::fixtures::*;
use agent_core::cluster::SyncMode;
use agent_core::view::Server;
use agent_decide::node::decide;
use pg_formats::TimelineId;

#[test]
fn an_abandoned_timeline_is_forgotten_once_although_the_primary_sends_it_again() {
    // The standby is on timeline 2, and the primary's timeline 4 forks from it.
    let mut state = serving(SyncMode::Quorum);
    state.timeline = TimelineId(4);
    let mut source = primary(at(4, 900), 500, 1, &[]);
    if let Server::Primary(primary) = &mut source.server {
        primary.history.switches[0].timeline = TimelineId(2);
    }
    let forgets = |known: &[u32], has_restarted: bool| {
        let mut view = node_view(N2, &state, standby(at(2, 300), true));
        view.pg.timeline_marks = Some(known.iter().map(|id| (TimelineId(*id), None)).collect());
        view.holder = Some(healthy_holder(N1, 1, source.clone()).into());
        view.memory.forgot_timelines_in = has_restarted.then_some(state.epoch);
        decide(&view).rule == "forget-later-timelines"
    };
    assert!(forgets(&[3], false) && forgets(&[3, 4], false));
    assert!(!forgets(&[3, 4], true));
    assert!(!forgets(&[4], false));
}
