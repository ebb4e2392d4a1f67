//! Failed downloads get the right exit statuses between this tree and the last release.

use velo_tests::faulty_source::FaultySource;

use crate::released::last_executable;

#[test]
fn failures_of_the_last_release_get_their_exit_statuses() {
    let Some(released) = last_executable() else { return };
    let source = FaultySource::start();
    source.assert_exit_statuses(&source.reader_and_requester(Some(released), None));
}

#[test]
fn the_last_release_understands_the_failures_of_this_tree() {
    let Some(released) = last_executable() else { return };
    let source = FaultySource::start();
    source.assert_exit_statuses(&source.reader_and_requester(None, Some(released)));
}
