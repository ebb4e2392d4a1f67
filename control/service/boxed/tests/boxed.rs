//! A boxed function behaves like the async function that it was written as.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use velo_boxed::boxed;

struct Service {
    name: String,
    _guard: Arc<()>,
}

impl Service {
    #[boxed]
    async fn strip(self: &Arc<Self>, prefix: &str) -> Option<&str> {
        Some(self.name.strip_prefix(prefix)?.trim())
    }

    #[boxed]
    async fn count(self, _: Arc<()>, (number, _): (usize, Arc<()>), guard: &Arc<()>) -> [usize; 3] {
        [self.name.len(), number, Arc::strong_count(guard)]
    }
}

fn poll<T>(future: impl Future<Output = T>) -> Poll<T> {
    std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop()))
}

#[test]
fn the_output_can_borrow_from_a_shared_receiver() {
    let service = Arc::new(Service { name: "a b".into(), _guard: Arc::default() });
    assert_eq!(poll(service.strip("a")), Poll::Ready(Some("b")));
    assert_eq!(poll(service.strip("b")), Poll::Ready(None));
}

#[test]
fn unused_arguments_live_until_the_body_ends() {
    let guard = Arc::new(());
    let service = Service { name: "a".into(), _guard: guard.clone() };
    assert_eq!(poll(service.count(guard.clone(), (2, guard.clone()), &guard)), Poll::Ready([1, 2, 4]));
    assert_eq!(Arc::strong_count(&guard), 1);
}
