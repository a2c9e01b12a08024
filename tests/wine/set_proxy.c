// Sets the machine's WinHTTP proxy, as `netsh winhttp set proxy PROXY BYPASS-LIST` does.
#include <windows.h>
#include <winhttp.h>

int wmain(int count, wchar_t **arguments) {
    if (count != 3) return 2;
    WINHTTP_PROXY_INFO proxy = {WINHTTP_ACCESS_TYPE_NAMED_PROXY, arguments[1], arguments[2]};
    return !WinHttpSetDefaultProxyConfiguration(&proxy);
}
