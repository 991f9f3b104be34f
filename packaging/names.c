/* Linked into static binaries to restrict name lookups to files and DNS. Other services in nsswitch.conf(5) are shared
 * libraries built for the system's C library, and loading them would crash a static binary. */
int __nss_configure_lookup(const char *database, const char *services);

__attribute__((constructor)) static void look_up_names_without_libraries(void)
{
    __nss_configure_lookup("hosts", "files dns");
    __nss_configure_lookup("passwd", "files");
    __nss_configure_lookup("group", "files");
    __nss_configure_lookup("initgroups", "files");
    __nss_configure_lookup("services", "files");
    __nss_configure_lookup("protocols", "files");
}
