//! The handles that the front ends share with the components of their core.
//!
//! Each handle is a small struct with private fields, held in an `Rc`. All tasks of a core run on one thread, so the
//! handles use `Cell` and `RefCell`. No borrow is held across an await.

mod lifecycle;
mod local_node;
mod mesh;
pub mod messages;
mod meta_view;
mod running_config;
pub mod testing;

pub use lifecycle::Lifecycle;
pub use local_node::LocalNode;
pub use mesh::CoreMesh;
pub use meta_view::MetaView;
pub use running_config::RunningConfig;
