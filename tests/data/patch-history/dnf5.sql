-- Not a recording: the columns that the script reads, named as in the source of libdnf5 (libdnf5/transaction/db).
CREATE TABLE trans_state (id INTEGER PRIMARY KEY, name TEXT);
INSERT INTO trans_state VALUES (1, 'Started'), (2, 'Ok'), (3, 'Error');
CREATE TABLE trans_item_action (id INTEGER PRIMARY KEY, name TEXT);
INSERT INTO trans_item_action VALUES
    (1, 'Install'), (2, 'Upgrade'), (3, 'Downgrade'), (4, 'Reinstall'), (5, 'Remove'), (6, 'Replaced'), (7, 'Reason Change');
CREATE TABLE pkg_name (id INTEGER PRIMARY KEY, name TEXT);
INSERT INTO pkg_name VALUES (1, 'app'), (2, 'bad'), (3, 'heir'), (4, 'next');
CREATE TABLE arch (id INTEGER PRIMARY KEY, name TEXT);
INSERT INTO arch VALUES (1, 'x86_64'), (2, 'noarch');
CREATE TABLE rpm (item_id INTEGER, name_id INTEGER, epoch INTEGER, version TEXT, release TEXT, arch_id INTEGER);
INSERT INTO rpm VALUES (1, 1, 1, '1.0', '2.el9_4.1', 1), (2, 1, 1, '1.1', '1.fc41', 1), (3, 2, 0, '1', '1', 2),
    (4, 2, 0, '2', '1', 2), (5, 3, 0, '1', '1', 2), (6, 4, 0, '1', '1', 2);
CREATE TABLE trans (id INTEGER PRIMARY KEY, dt_begin INTEGER, dt_end INTEGER, state_id INTEGER);
INSERT INTO trans VALUES (1, 1799060000, 1799060010, 3), (2, 1799060100, 1799060110, 2), (3, 1799060200, 0, 1);
-- dnf 5 leaves each item in the state "Started".
CREATE TABLE trans_item (id INTEGER PRIMARY KEY, trans_id INTEGER, item_id INTEGER, action_id INTEGER, state_id INTEGER DEFAULT 1);
INSERT INTO trans_item (trans_id, item_id, action_id) VALUES
    (1, 2, 2), (1, 4, 2), (1, 1, 6), (1, 3, 6),
    (2, 6, 1), (2, 5, 6), (2, 2, 4), (2, 2, 6), (2, 3, 7),
    (3, 3, 5);
