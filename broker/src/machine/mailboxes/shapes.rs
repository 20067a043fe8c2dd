//! Limits what the filters of one user add to a lookup in the binding table.
//!
//! The *shape* of a filter tells which of its levels are single-level wildcards. A lookup follows
//! at most one branch for each shape, however many filters have it. A fleet needs few shapes,
//! because its devices subscribe alike.

use std::sync::Arc;

use corriere_core::Destination;
use corriere_core::collections::LookupMap;
use corriere_core::provider::ProviderError;

use crate::machine::errors::Expected;

/// The most levels that one user's shapes may have in total. All shapes of up to eight levels fit.
const MAX_SHAPE_LEVELS: usize = 4_096;

type Shape = Vec<bool>;

/// The number of filters of each user and shape.
#[derive(Debug, Default)]
pub(super) struct FilterShapes {
    by_user: LookupMap<Arc<str>, LookupMap<Shape, usize>>,
}

impl FilterShapes {
    /// Fails if `filter` has a new shape for which `user` has no room.
    pub(super) fn check_room(&self, user: &str, filter: &Destination) -> Result<(), ProviderError> {
        let (Some(shape), Some(shapes)) = (shape_of(filter), self.by_user.get(user)) else {
            return Ok(());
        };
        if shapes.contains_key(&shape) {
            return Ok(());
        }
        let levels: usize = shapes.keys().map(Vec::len).sum();
        if levels + shape.len() <= MAX_SHAPE_LEVELS {
            return Ok(());
        }
        let reason = format!(
            "the user's filters with `+` in different positions would exceed {MAX_SHAPE_LEVELS} levels in total"
        );
        Err(ProviderError::QuotaExceeded { reason })
    }

    pub(super) fn add(&mut self, user: &Arc<str>, filter: &Destination) {
        let Some(shape) = shape_of(filter) else {
            return;
        };
        let shapes = self.by_user.entry(Arc::clone(user)).or_default();
        *shapes.entry(shape).or_default() += 1;
    }

    pub(super) fn remove(&mut self, user: &str, filter: &Destination) {
        let Some(shape) = shape_of(filter) else {
            return;
        };
        let Some(shapes) = self.by_user.get_mut(user).expected() else {
            return;
        };
        let Some(count) = shapes.get_mut(&shape).expected() else {
            return;
        };
        *count -= 1;
        if *count == 0 {
            shapes.remove(&shape);
        }
        if shapes.is_empty() {
            self.by_user.remove(user);
        }
    }
}

/// Returns `None` for a filter without single-level wildcards, which adds no branch to a lookup.
fn shape_of(filter: &Destination) -> Option<Shape> {
    let shape: Shape = filter.name().split('.').map(|level| level == "*").collect();
    shape.contains(&true).then_some(shape)
}
