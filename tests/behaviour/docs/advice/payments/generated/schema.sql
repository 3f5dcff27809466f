-- What the generated test needs besides the tables that the pages print.
create table items (id bigint primary key, cents bigint not null);
create table sales (id bigserial primary key, charge text not null, cents bigint not null);
insert into items values (1, 1999);
insert into prices values ('chair', 1999);

-- Fails the shop's writes whose numbers are in `outage`, whichever table they write to.
create sequence writes;
create table outage (first bigint, last bigint);
create function fail() returns trigger language plpgsql as $$
declare
    number bigint;
begin
    -- The store's purge runs in the background, so it would shift the numbers.
    if current_setting('application_name') like 'shop%' and current_query() !~ 'from removed' then
        number := nextval('writes');
        if exists (select from outage where number between first and last) then
            raise exception 'injected outage' using errcode = 'cannot_connect_now';
        end if;
    end if;
    return null;
end $$;
do $$
declare
    name text;
begin
    for name in
        select tablename from pg_tables where schemaname = current_schema()
            and (tablename in ('orders', 'sales', 'bills') or tablename like 'idempotency%')
    loop
        execute format('create trigger fail before insert or update or delete on %I
            for each statement execute function fail()', name);
    end loop;
end $$;
