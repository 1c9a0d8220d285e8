-- The tables and transactions of the workload derived from TPC-C. Parameters and variables start with an underscore.
-- Every function locks rows in one order, so none deadlock. Free space in the pages lets updates skip the indexes.

create table warehouse (w int primary key, tax int, name text, address text);
create table district (w int, d int, tax int, name text, address text, primary key (w, d));
-- A total is the sum of its stripes. The loaded row has no stripe number.
create table warehouse_ytd (w int, stripe int, value bigint, unique (w, stripe)) with (fillfactor = 10);
create table district_ytd (w int, d int, stripe int, value bigint, unique (w, d, stripe)) with (fillfactor = 10);
create table next_order (w int, d int, value int, primary key (w, d)) with (fillfactor = 10);
create table customer (w int, d int, c int, discount int, since bigint, credit_limit bigint, balance bigint,
    ytd bigint, payments int, deliveries int, first text, middle text, last text, address text, phone text,
    credit text, data text, primary key (w, d, c)) with (fillfactor = 80);
create index on customer (w, d, last, first) include (c);
create table history (w int, d int, c int, paid_w int, paid_d int, amount int, paid bigint, data text);
create table orders (w int, d int, o int, c int, entered bigint, carrier int, line_count int, all_local boolean,
    primary key (w, d, o)) with (fillfactor = 90);
create index on orders (c, w, d, o);
create table new_order (w int, d int, o int, primary key (w, d, o));
create table order_line (w int, d int, o int, n int, i int, supplier int, quantity int, amount int,
    delivered bigint, info text, primary key (w, d, o, n)) with (fillfactor = 80);
create table item (i int primary key, image int, price int, name text, data text);
create table stock (w int, i int, quantity int, ytd int, orders int, remote_orders int, infos text, data text,
    primary key (w, i)) with (fillfactor = 80);

create view whole_orders as
    select * from orders full join (select w, d, o, json_agg(l) lines from order_line l group by w, d, o) grouped
    using (w, d, o);

create function place_order(_w bigint, _d bigint, _c bigint, _items bigint[], _suppliers bigint[],
    _quantities bigint[]) returns bigint language plpgsql as $$
declare
    _o int; _count int; _total bigint;
begin
    update next_order set value = value + 1 where w = _w and d = _d returning value - 1 into _o;
    -- One statement for all lines costs much less than a loop. Its nested loop locks the stock in the lines' order.
    with sold as (
        update stock set quantity = quantity - units + 91 * (quantity - units < 10)::int, ytd = ytd + units,
            orders = orders + 1, remote_orders = remote_orders + (w <> _w)::int
        from unnest(_items, _suppliers, _quantities) with ordinality line (wanted, supplier, units, n)
        where w = supplier and i = wanted returning n, i, w, units, substr(infos, _d::int * 24 - 23, 24) info
    ), lines as (
        insert into order_line select _w, _d, _o, n, i, w, units, units * price, null, info
        from sold join item using (i) returning amount
    )
    select count(*), sum(amount) into _count, _total from lines;
    if _count < cardinality(_items) then
        raise 'unknown item';
    end if;
    insert into orders values (_w, _d, _o, _c, date_part('epoch', now()), null, _count, _w = all(_suppliers));
    insert into new_order values (_w, _d, _o);
    return (select _total * (10000 + warehouse.tax + district.tax) * (10000 - discount) / 100000000
        from warehouse join district using (w) join customer using (w, d) where w = _w and d = _d and c = _c);
end $$;

create function find_customer(_w bigint, _d bigint, _last text) returns int language plpgsql stable as $$
declare
    _all int[] := array(select c from customer where w = _w and d = _d and last = _last order by first);
begin
    return _all[(cardinality(_all) + 1) / 2];
end $$;

create function payment(_paid_w bigint, _paid_d bigint, _w bigint, _d bigint, _c bigint, _last text, _amount bigint,
    _is_striped boolean) returns bigint language plpgsql as $$
declare
    _balance bigint; _stripe int := case when _is_striped then pg_backend_pid() else 0 end;
begin
    -- The hottest row comes first: a waiter then holds no other lock, and a serialization failure wastes no work.
    insert into warehouse_ytd as total values (_paid_w, _stripe, _amount)
        on conflict (w, stripe) do update set value = total.value + _amount;
    insert into district_ytd as total values (_paid_w, _paid_d, _stripe, _amount)
        on conflict (w, d, stripe) do update set value = total.value + _amount;
    if _last is not null then
        _c := find_customer(_w, _d, _last);
    end if;
    update customer set balance = balance - _amount, ytd = ytd + _amount, payments = payments + 1,
        data = case credit when 'BC' then left(concat_ws(' ', c, d, w, _paid_d, _paid_w, _amount, data), 500)
            else data end
        where w = _w and d = _d and c = _c returning balance into strict _balance;
    insert into history select _w, _d, _c, w, d, _amount, date_part('epoch', now()),
        warehouse.name || '    ' || district.name
        from warehouse join district using (w) where w = _paid_w and d = _paid_d;
    return _balance;
end $$;

-- A stable function reads one snapshot, also at the level read committed.
create function order_status(_w bigint, _d bigint, _c bigint, _last text, out _count bigint, out _balance bigint,
    out _o int, out _carrier int, out _lines order_line[]) language plpgsql stable as $$
begin
    if _last is not null then
        _c := find_customer(_w, _d, _last);
    end if;
    select balance into strict _balance from customer where w = _w and d = _d and c = _c;
    select o, carrier into _o, _carrier from orders where w = _w and d = _d and c = _c order by o desc limit 1;
    select count(*), array_agg(l) into _count, _lines from order_line l where w = _w and d = _d and o = _o;
end $$;

create function delivery(_w bigint, _carrier bigint) returns bigint language plpgsql as $$
declare
    _districts int[]; _orders int[];
begin
    with oldest as (
        delete from new_order where ctid = any(array(
            select (select ctid from new_order where w = _w and d = district order by o limit 1 for update)
            from generate_series(1, 10) district))
        returning d, o
    )
    select array_agg(d), array_agg(o) into _districts, _orders from oldest;
    with shipped as (
        update orders set carrier = _carrier from unnest(_districts, _orders) oldest (district, number)
        where w = _w and d = district and o = number returning district, number, c buyer
    ), lines as (
        update order_line set delivered = date_part('epoch', now()) from shipped
        where w = _w and d = district and o = number returning district, buyer, amount
    )
    update customer set balance = balance + total, deliveries = deliveries + 1
        from (select district, buyer, sum(amount) total from lines group by district, buyer) totals
        where w = _w and d = district and c = buyer;
    return coalesce(cardinality(_orders), 0);
end $$;

create function stock_level(_w bigint, _d bigint, _threshold bigint) returns bigint language plpgsql stable as $$
declare
    _next int := (select value from next_order where w = _w and d = _d);
begin
    return (select count(*) from stock where w = _w and quantity < _threshold
        and i = any(array(select i from order_line where w = _w and d = _d and o >= _next - 20 and o < _next)));
end $$;
