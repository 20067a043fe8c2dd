//! Gives a data source's bean its stored schedules, tracked messages and group rates.

use std::sync::Arc;

use corriere_container::beans::{Bean, BeanInstance};
use corriere_container::controls::GroupRateStore;
use corriere_container::internal::BeanInternals;
use corriere_container::stored_schedules::ScheduleStore;
use corriere_container::tracking::TrackedStore;
use sqlx::AnyPool;

use crate::group_rates::GroupRateTable;
use crate::housekeeper::Housekeeper;
use crate::job_tables::JobTables;
use crate::outbox::Route;
use crate::schedules::Schedules;
use crate::tracked::{FirstStarts, LastAttempts, Tracked};

pub(super) fn add_to(
    bean: BeanInstance,
    tables: Arc<JobTables>,
    route: &Arc<Route>,
    pool: AnyPool,
) -> (BeanInstance, Bean<Housekeeper>) {
    route.job_tables.get_or_init(|| Arc::clone(&tables));
    let schedules = Bean::new(Schedules {
        tables: Arc::clone(&tables),
        route: Arc::clone(route),
    });
    let tracked = Bean::new(Tracked {
        tables: Arc::clone(&tables),
        route: Arc::clone(route),
        pool: pool.clone(),
        first_starts: FirstStarts::default(),
        last_attempts: LastAttempts::default(),
        expects_messages: false.into(),
        has_spares: false.into(),
    });
    let rates = Bean::new(GroupRateTable { tables, pool });
    let housekeeper = Housekeeper::new(schedules.clone().into_arc(), tracked.clone().into_arc());
    let housekeeper = Bean::new(housekeeper);

    let bean = bean
        .and(housekeeper.clone())
        .and_interface::<_, dyn ScheduleStore>(&schedules, Some(|it| it))
        .and_interface::<_, dyn TrackedStore>(&tracked, Some(|it| it))
        .and_interface::<_, dyn GroupRateStore>(&rates, Some(|it| it));
    (bean, housekeeper)
}
