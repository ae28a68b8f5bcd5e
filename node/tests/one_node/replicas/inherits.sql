-- Tables with INHERITS whose columns a plain restore puts in another order.
CREATE TABLE base (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (id * 2) STORED);
CREATE TABLE "the ""child""" (
    own text COLLATE "C" NOT NULL DEFAULT 'INHERITS (', size int GENERATED ALWAYS AS (length(own)) STORED, PRIMARY KEY (id)
) INHERITS (base);
CREATE UNLOGGED TABLE grandchild (last_own int) INHERITS ("the ""child""");
ALTER TABLE base ADD late varchar(9) DEFAULT 'late' CHECK (late <> ''), ADD doomed int;
ALTER TABLE base ALTER late SET STORAGE EXTERNAL;

-- Its columns are its own, so they outlive those of the parent.
CREATE TABLE plain_base (id int NOT NULL, doomed int);
CREATE TABLE adopted (doomed int, id int PRIMARY KEY);
ALTER TABLE adopted INHERIT plain_base;
CREATE TABLE of_two (own int, PRIMARY KEY (id)) INHERITS (plain_base);
CREATE TABLE second_base (own int);
ALTER TABLE of_two INHERIT second_base;
ALTER TABLE plain_base ADD late int;

CREATE FOREIGN DATA WRAPPER nowhere;
CREATE SERVER nowhere FOREIGN DATA WRAPPER nowhere;
CREATE TABLE remote_base (id int);
CREATE FOREIGN TABLE remote (own int) INHERITS (remote_base) SERVER nowhere;
ALTER TABLE remote_base ADD late int;

INSERT INTO "the ""child""" (id, own, late) VALUES (1, 'own', 'first');
INSERT INTO adopted VALUES (7, 1, 2);
-- A plain restore gives the last table the default of the first.
CREATE TABLE with_default (id int PRIMARY KEY, n int DEFAULT 1);
CREATE TABLE without_default (PRIMARY KEY (id)) INHERITS (with_default);
CREATE TABLE also_without_default (PRIMARY KEY (id)) INHERITS (without_default);
ALTER TABLE without_default ALTER n DROP DEFAULT;
