-- The tables and transactions of the workload derived from TPC-C. Parameters and variables start with an underscore.
-- Every function locks rows in one order, so none deadlock. Free space in the pages lets updates skip the indexes.

create table warehouse (w int primary key, tax int, name text, address text);
create table district (w int, d int, tax int, name text, address text, primary key (w, d));
create table warehouse_ytd (w int primary key, value bigint) with (fillfactor = 10);
create table district_ytd (w int, d int, value bigint, primary key (w, d)) with (fillfactor = 10);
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
    _o int; _price int; _info text; _amounts int[]; _infos text[]; _total bigint := 0;
begin
    update next_order set value = value + 1 where w = _w and d = _d returning value - 1 into _o;
    for _n in 1..cardinality(_items) loop
        select price into _price from item where i = _items[_n];
        if not found then
            raise 'unknown item';
        end if;
        update stock set quantity = quantity - _quantities[_n] + 91 * (quantity - _quantities[_n] < 10)::int,
            ytd = ytd + _quantities[_n], orders = orders + 1, remote_orders = remote_orders + (w <> _w)::int
            where w = _suppliers[_n] and i = _items[_n] returning substr(infos, _d::int * 24 - 23, 24) into _info;
        _infos[_n] := _info;
        _amounts[_n] := _price * _quantities[_n];
        _total := _total + _amounts[_n];
    end loop;
    insert into orders
        values (_w, _d, _o, _c, date_part('epoch', now()), null, cardinality(_items), _w = all(_suppliers));
    insert into new_order values (_w, _d, _o);
    insert into order_line select _w, _d, _o, n, i, supplier, quantity, amount, null, info
        from unnest(_items, _suppliers, _quantities, _amounts, _infos)
        with ordinality line (i, supplier, quantity, amount, info, n);
    return (select _total * (10000 + warehouse.tax + district.tax) * (10000 - discount) / 100000000
        from warehouse join district using (w) join customer using (w, d) where w = _w and d = _d and c = _c);
end $$;

create function find_customer(_w bigint, _d bigint, _last text) returns int language plpgsql stable as $$
declare
    _all int[] := array(select c from customer where w = _w and d = _d and last = _last order by first);
begin
    return _all[(cardinality(_all) + 1) / 2];
end $$;

create function payment(_paid_w bigint, _paid_d bigint, _w bigint, _d bigint, _c bigint, _last text, _amount bigint)
    returns bigint language plpgsql as $$
declare
    _balance bigint;
begin
    -- The hottest row comes first: a waiter then holds no other lock, and a serialization failure wastes no work.
    update warehouse_ytd set value = value + _amount where w = _paid_w;
    update district_ytd set value = value + _amount where w = _paid_w and d = _paid_d;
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
    _o int; _c int; _count bigint := 0;
begin
    for _d in 1..10 loop
        select o into _o from new_order where w = _w and d = _d order by o limit 1 for update;
        continue when not found;
        delete from new_order where w = _w and d = _d and o = _o;
        update orders set carrier = _carrier where w = _w and d = _d and o = _o returning c into _c;
        with lines as (update order_line set delivered = date_part('epoch', now())
            where w = _w and d = _d and o = _o returning amount)
        update customer set balance = balance + (select sum(amount) from lines), deliveries = deliveries + 1
            where w = _w and d = _d and c = _c;
        _count := _count + 1;
    end loop;
    return _count;
end $$;

create function stock_level(_w bigint, _d bigint, _threshold bigint) returns bigint language plpgsql stable as $$
declare
    _next int := (select value from next_order where w = _w and d = _d);
begin
    return (select count(*) from stock where w = _w and quantity < _threshold
        and i = any(array(select i from order_line where w = _w and d = _d and o >= _next - 20 and o < _next)));
end $$;
