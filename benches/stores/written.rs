//! Measures the WAL and the table space that a payment takes on PostgreSQL.

use sqlx::{Connection, PgConnection, query_as, query_scalar, raw_sql};

use crate::{Outcome, measured::median};

/// The position of the log, and the number of payments.
const PROGRESS: &str = "select (pg_current_wal_insert_lsn() - '0/0')::float8, count(*)::float8 from payments";

/// The size of all tables but those of the shop, with their indexes, for each payment.
const SIZE: &str = "
    select sum(pg_total_relation_size(relid))::float8 / (select count(*) from payments)
    from pg_stat_user_tables where n_tup_ins > 10 and relname not in ('shows', 'payments')";

pub struct Written {
    connection: PgConnection,
    /// The bytes of the log for each payment, in each round.
    log: Vec<f64>,
}

impl Written {
    pub async fn connect(url: &str) -> Outcome<Self> {
        Ok(Self { connection: PgConnection::connect(url).await?, log: Vec::new() })
    }

    pub async fn during<T>(&mut self, round: impl Future<Output = Outcome<T>>) -> Outcome<T> {
        let before: (f64, f64) = query_as(PROGRESS).fetch_one(&mut self.connection).await?;
        let measured = round.await?;
        let after: (f64, f64) = query_as(PROGRESS).fetch_one(&mut self.connection).await?;
        self.log.push((after.0 - before.0) / (after.1 - before.1));
        Ok(measured)
    }

    pub async fn describe(mut self) -> Outcome<String> {
        let grown: Option<f64> = query_scalar(SIZE).fetch_one(&mut self.connection).await?;
        raw_sql("vacuum full").execute(&mut self.connection).await?;
        let packed: Option<f64> = query_scalar(SIZE).fetch_one(&mut self.connection).await?;
        let (log, grown, packed) = (median(self.log.into_iter()), grown.unwrap_or(0.0), packed.unwrap_or(0.0));
        Ok(format!("{log:5.0} bytes of WAL; its key takes {grown:4.0} bytes, and {packed:4.0} after `vacuum full`"))
    }
}
