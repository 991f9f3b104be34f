-- The history of dnf 4.23 after transactions on dummy packages: sqlite3 history.sqlite '.dump trans trans_item rpm'
PRAGMA foreign_keys=OFF;
BEGIN TRANSACTION;
CREATE TABLE trans (
        id INTEGER PRIMARY KEY AUTOINCREMENT,
        dt_begin INTEGER NOT NULL,      /* (unix timestamp) date and time of transaction begin */
        dt_end INTEGER,                 /* (unix timestamp) date and time of transaction end */
        rpmdb_version_begin TEXT,
        rpmdb_version_end TEXT,
        releasever TEXT NOT NULL,       /* var: $releasever */
        user_id INTEGER NOT NULL,       /* user ID (UID) */
        cmdline TEXT,                   /* recorded command line (program, options, arguments) */
        state INTEGER NOT NULL          /* (enum) */
    , comment TEXT DEFAULT '');
INSERT INTO trans VALUES(1,1799055657,1799055657,'e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855','d695b64e07c99429bfbf9499c2e07c6dbf5e0b79dad2690ad538378a4cc30d3f','9',-1,'-y -q --releasever=9 --setopt=installonly_limit=2 --setopt=gpgcheck=0 --setopt=pkg_gpgcheck=0 install ./app-1.0-1.el9.x86_64.rpm ./lib-1-1.i686.rpm ./lib-1-1.x86_64.rpm ./kernel-core-5.14.0-1.el9.x86_64.rpm ./old-1-1.noarch.rpm ./tool-2-1.noarch.rpm ./bad-1-1.noarch.rpm ./good-1-1.noarch.rpm ./hand-1-1.noarch.rpm',1,'');
INSERT INTO trans VALUES(2,1799055659,1799055659,'d695b64e07c99429bfbf9499c2e07c6dbf5e0b79dad2690ad538378a4cc30d3f','c6c07603f70cdb5506a52f9036aa2bbe1a4617984d1133ec5d4ff91f9084d71f','9',-1,'-y -q --releasever=9 --setopt=installonly_limit=2 --setopt=gpgcheck=0 --setopt=pkg_gpgcheck=0 upgrade ./app-1.0-2.el9.x86_64.rpm ./lib-2-1.i686.rpm ./lib-2-1.x86_64.rpm',1,'');
INSERT INTO trans VALUES(3,1799055660,1799055660,'c6c07603f70cdb5506a52f9036aa2bbe1a4617984d1133ec5d4ff91f9084d71f','ba5c28f39fb505c6a77e83752568d65067645f1cfd25a7cf54552cc26f633212','9',-1,'-y -q --releasever=9 --setopt=installonly_limit=2 --setopt=gpgcheck=0 --setopt=pkg_gpgcheck=0 install ./kernel-core-5.14.0-2.el9.x86_64.rpm',1,'');
INSERT INTO trans VALUES(4,1799055662,1799055662,'ba5c28f39fb505c6a77e83752568d65067645f1cfd25a7cf54552cc26f633212','ae5f5d632f965fceb5793e3e07ae522873059d18492ed01456769d1be047f223','9',-1,'-y -q --releasever=9 --setopt=installonly_limit=2 --setopt=gpgcheck=0 --setopt=pkg_gpgcheck=0 install ./kernel-core-5.14.0-3.el9.x86_64.rpm ./app-1.0-2.el9_4.1.x86_64.rpm',1,'');
INSERT INTO trans VALUES(5,1799055663,1799055663,'ae5f5d632f965fceb5793e3e07ae522873059d18492ed01456769d1be047f223','2c2dc181fad68e4a2b738ae9a998e83f8859e54b133320a563edac9fef401cb7','9',-1,'-y -q --releasever=9 --setopt=installonly_limit=2 --setopt=gpgcheck=0 --setopt=pkg_gpgcheck=0 install ./heir-1-1.noarch.rpm',1,'');
INSERT INTO trans VALUES(6,1799055664,1799055664,'2c2dc181fad68e4a2b738ae9a998e83f8859e54b133320a563edac9fef401cb7','756e6cf83c12027e0ff9d7d51b64b5263919299ab6efa9074bfe6590ade65167','9',-1,'-y -q --releasever=9 --setopt=installonly_limit=2 --setopt=gpgcheck=0 --setopt=pkg_gpgcheck=0 downgrade ./tool-1-1.noarch.rpm',1,'');
INSERT INTO trans VALUES(7,1799055666,1799055666,'756e6cf83c12027e0ff9d7d51b64b5263919299ab6efa9074bfe6590ade65167','2e6691ab4ccd9debbd6a3c1132e9bd62bdc122522d85f2d65315fbbb6ade398a','9',-1,'-y -q --releasever=9 --setopt=installonly_limit=2 --setopt=gpgcheck=0 --setopt=pkg_gpgcheck=0 reinstall ./tool-1-1.noarch.rpm',1,'');
INSERT INTO trans VALUES(8,1799055667,1799055667,'2e6691ab4ccd9debbd6a3c1132e9bd62bdc122522d85f2d65315fbbb6ade398a','2e6691ab4ccd9debbd6a3c1132e9bd62bdc122522d85f2d65315fbbb6ade398a','9',-1,'',1,'');
INSERT INTO trans VALUES(9,1799055668,1799055668,'2e6691ab4ccd9debbd6a3c1132e9bd62bdc122522d85f2d65315fbbb6ade398a','d7429e9fd11cced4947b8c30870f5f3a50c72d23c2c1ac597391bc5a50cead54','9',-1,'-y -q --releasever=9 --setopt=installonly_limit=2 --setopt=gpgcheck=0 --setopt=pkg_gpgcheck=0 remove tool',1,'');
INSERT INTO trans VALUES(10,1799055669,1799055669,'d7429e9fd11cced4947b8c30870f5f3a50c72d23c2c1ac597391bc5a50cead54','862d96dd7a79a1e03f36fddf7ff4dad0592f039c0276d3a1e4ba1c2d1f5743c9','9',-1,'-y -q --releasever=9 --setopt=installonly_limit=2 --setopt=gpgcheck=0 --setopt=pkg_gpgcheck=0 upgrade ./bad-2-1.noarch.rpm ./good-2-1.noarch.rpm',1,'');
INSERT INTO trans VALUES(11,1799055859,1799055859,'a5b1f45b3cc8064d149af11d6461e4f086f02c5ecd4a3e81d3930c43d1ae1204','d6e11c662d41f9312d16ea691e94e71e77c047cd45f485ef25a3078da489d7d0','9',-1,'-y -q --releasever=9 upgrade ./bad-2-1.noarch.rpm ./good-3-1.noarch.rpm',2,'');
CREATE TABLE trans_item (
        id INTEGER PRIMARY KEY AUTOINCREMENT,
        trans_id INTEGER REFERENCES trans(id),
        item_id INTEGER REFERENCES item(id),
        repo_id INTEGER REFERENCES repo(id),
        action INTEGER NOT NULL,                                /* (enum) */
        reason INTEGER NOT NULL,                                /* (enum) */
        state INTEGER NOT NULL                                  /* (enum) */
    );
INSERT INTO trans_item VALUES(1,1,1,1,1,2,1);
INSERT INTO trans_item VALUES(2,1,2,1,1,2,1);
INSERT INTO trans_item VALUES(3,1,3,1,1,2,1);
INSERT INTO trans_item VALUES(4,1,4,1,1,2,1);
INSERT INTO trans_item VALUES(5,1,5,1,1,2,1);
INSERT INTO trans_item VALUES(6,1,6,1,1,2,1);
INSERT INTO trans_item VALUES(7,1,7,1,1,2,1);
INSERT INTO trans_item VALUES(8,1,8,1,1,2,1);
INSERT INTO trans_item VALUES(9,1,9,1,1,2,1);
INSERT INTO trans_item VALUES(10,2,10,1,6,2,1);
INSERT INTO trans_item VALUES(11,2,1,2,7,2,1);
INSERT INTO trans_item VALUES(12,2,11,1,6,2,1);
INSERT INTO trans_item VALUES(13,2,2,2,7,2,1);
INSERT INTO trans_item VALUES(14,2,12,1,6,2,1);
INSERT INTO trans_item VALUES(15,2,3,2,7,2,1);
INSERT INTO trans_item VALUES(16,3,13,1,1,2,1);
INSERT INTO trans_item VALUES(17,4,14,1,1,2,1);
INSERT INTO trans_item VALUES(18,4,15,1,6,2,1);
INSERT INTO trans_item VALUES(19,4,10,2,7,2,1);
INSERT INTO trans_item VALUES(20,4,13,1,11,2,1);
INSERT INTO trans_item VALUES(21,4,4,2,8,2,1);
INSERT INTO trans_item VALUES(22,5,16,1,1,2,1);
INSERT INTO trans_item VALUES(23,5,5,2,5,2,1);
INSERT INTO trans_item VALUES(24,6,17,1,2,2,1);
INSERT INTO trans_item VALUES(25,6,6,2,3,2,1);
INSERT INTO trans_item VALUES(26,7,17,1,9,2,1);
INSERT INTO trans_item VALUES(27,7,17,2,10,2,1);
INSERT INTO trans_item VALUES(28,8,17,1,11,1,1);
INSERT INTO trans_item VALUES(29,9,17,2,8,2,1);
INSERT INTO trans_item VALUES(30,10,18,1,6,2,1);
INSERT INTO trans_item VALUES(31,10,8,2,7,2,1);
INSERT INTO trans_item VALUES(32,11,19,1,6,2,2);
INSERT INTO trans_item VALUES(33,11,7,2,7,2,2);
INSERT INTO trans_item VALUES(34,11,20,1,6,2,1);
INSERT INTO trans_item VALUES(35,11,18,2,7,2,1);
CREATE TABLE rpm (
        item_id INTEGER UNIQUE NOT NULL,
        name TEXT NOT NULL,
        epoch INTEGER NOT NULL,                 /* empty epoch is stored as 0 */
        version TEXT NOT NULL,
        release TEXT NOT NULL,
        arch TEXT NOT NULL,
        FOREIGN KEY(item_id) REFERENCES item(id),
        CONSTRAINT rpm_unique_nevra UNIQUE (name, epoch, version, release, arch)
    );
INSERT INTO rpm VALUES(1,'app',1,'1.0','1.el9','x86_64');
INSERT INTO rpm VALUES(2,'lib',0,'1','1','i686');
INSERT INTO rpm VALUES(3,'lib',0,'1','1','x86_64');
INSERT INTO rpm VALUES(4,'kernel-core',0,'5.14.0','1.el9','x86_64');
INSERT INTO rpm VALUES(5,'old',0,'1','1','noarch');
INSERT INTO rpm VALUES(6,'tool',0,'2','1','noarch');
INSERT INTO rpm VALUES(7,'bad',0,'1','1','noarch');
INSERT INTO rpm VALUES(8,'good',0,'1','1','noarch');
INSERT INTO rpm VALUES(9,'hand',0,'1','1','noarch');
INSERT INTO rpm VALUES(10,'app',1,'1.0','2.el9','x86_64');
INSERT INTO rpm VALUES(11,'lib',0,'2','1','i686');
INSERT INTO rpm VALUES(12,'lib',0,'2','1','x86_64');
INSERT INTO rpm VALUES(13,'kernel-core',0,'5.14.0','2.el9','x86_64');
INSERT INTO rpm VALUES(14,'kernel-core',0,'5.14.0','3.el9','x86_64');
INSERT INTO rpm VALUES(15,'app',1,'1.0','2.el9_4.1','x86_64');
INSERT INTO rpm VALUES(16,'heir',0,'1','1','noarch');
INSERT INTO rpm VALUES(17,'tool',0,'1','1','noarch');
INSERT INTO rpm VALUES(18,'good',0,'2','1','noarch');
INSERT INTO rpm VALUES(19,'bad',0,'2','1','noarch');
INSERT INTO rpm VALUES(20,'good',0,'3','1','noarch');
COMMIT;
