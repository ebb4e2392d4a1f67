//! Chooses the threads for the blocking operations of a transfer.

use std::fs::File;
use std::sync::Arc;

use velo_store::Store;

use crate::devices::{Devices, STORE, Work, device_of};
use crate::engine::handle::Shared;
use crate::engine::inbox::Input;
use crate::engine::store_tasks::{self, StoreTask};
use crate::engine::task_queue::TaskQueue;

pub(super) struct Tasks {
    pub(super) store: Store,
    pub(super) of_store: Arc<TaskQueue<StoreTask>>,
    pub(super) devices: Arc<Devices>,
    pub(super) shared: Arc<Shared>,
}

impl Tasks {
    /// Queues a task that uses only the store.
    pub(super) fn push(&self, task: StoreTask) {
        self.of_store.push(task);
    }

    /// Queues a task that may wait for the volume of a sink, or that copies a whole blob.
    pub(super) fn push_for(&self, sink: Option<&File>, work: Work, task: StoreTask) {
        if sink.is_none() && work == Work::Task {
            return self.push(task);
        }
        let store = self.store.clone();
        let shared = self.shared.clone();
        self.devices.run(sink.map_or(STORE, device_of), work, move || {
            store_tasks::run(&store, task, &|result| shared.inbox.push(Input::StoreResult(Box::new(result))));
        });
    }
}
