#!/usr/bin/env python3
"""Uses a counter in an SQLite database with a rollback journal.

  sqlite_user.py DB make                  creates the database
  sqlite_user.py DB add WHO N             increments the counter N times; each transaction also adds a note by WHO
  sqlite_user.py DB die WHO               changes a lot in an open transaction, prints "held" and waits to be killed
  sqlite_user.py DB read                  prints [counter, notes per WHO, result of the integrity check] as JSON
"""
import json
import sqlite3
import sys
import time


def main():
    path, what = sys.argv[1:3]
    db = sqlite3.connect(path, timeout=300, isolation_level=None)
    db.execute("PRAGMA synchronous=FULL")
    if what == "make":
        assert db.execute("PRAGMA journal_mode=DELETE").fetchone() == ("delete",)
        db.execute("CREATE TABLE counter(n INTEGER NOT NULL)")
        db.execute("CREATE TABLE note(who TEXT NOT NULL, at INTEGER NOT NULL, text TEXT, UNIQUE(who, at))")
        db.execute("INSERT INTO counter VALUES (0)")
    elif what == "add":
        who, times = sys.argv[3], int(sys.argv[4])
        for i in range(times):
            db.execute("BEGIN IMMEDIATE")
            (n,) = db.execute("SELECT n FROM counter").fetchone()
            db.execute("UPDATE counter SET n = ?", (n + 1,))
            db.execute("INSERT INTO note VALUES (?, ?, ?)", (who, i, "x" * (n % 700)))
            db.execute("COMMIT")
    elif what == "die":
        # With a small cache, changed pages are written to the file before the transaction ends.
        db.execute("PRAGMA cache_size=5")
        db.execute("BEGIN IMMEDIATE")
        db.execute("UPDATE counter SET n = n + 1000")
        for i in range(200):
            db.execute("INSERT INTO note VALUES (?, ?, ?)", (sys.argv[3], i, "y" * 3000))
        print("held", flush=True)
        time.sleep(600)
    elif what == "read":
        (n,) = db.execute("SELECT n FROM counter").fetchone()
        notes = dict(db.execute("SELECT who, count(*) FROM note GROUP BY who"))
        (integrity,) = db.execute("PRAGMA integrity_check").fetchone()
        print(json.dumps([n, notes, integrity]))
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    main()
